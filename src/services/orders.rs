//! Which orders count. Pure: the clock comes in as a value.

use std::time::Duration;

use hasup_core::role::Standing;
use hasup_core::types::{BootTime, Generation};

use super::protocol::Order;

/// The longest lease that a cluster can have, with a little for the way here.
const LEASE_MAX: Duration = Duration::from_secs(61);

/// What this node may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Role {
    pub(crate) standing: Standing,
    /// The generation of the role, where this node has it.
    pub(crate) generation: Generation,
    /// When what is left is killed, where the role ends.
    pub(crate) kill_at: BootTime,
}

impl Role {
    fn of(standing: Standing) -> Self {
        Self { standing, ..Self::default() }
    }

    fn ending(kill_at: BootTime) -> Self {
        Self { kill_at, ..Self::of(Standing::Ending) }
    }

    /// Returns the generation under which something runs here until a deadline: by a lease, or alone after it.
    fn held(&self) -> Option<Generation> {
        (self.standing.has_role() || self.standing == Standing::Alone).then_some(self.generation)
    }
}

/// What later processes of this boot have to know: orders of older generations are void.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Newest {
    /// The newest generation that anybody named.
    pub(crate) generation: Generation,
    /// The cluster that counts them; not known where an earlier release has noted it.
    pub(crate) cluster: String,
}

/// The role as this machine's root was told of it.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    role: Role,
    until: BootTime,
    newest: Newest,
    /// The newest generation that has ended here.
    ended: Generation,
    /// The newest one after which the time alone has ended as well.
    ended_alone: Generation,
    /// Whether the last order was [`Order::Retire`]: the node does not become a standby once its active role has ended.
    is_retired: bool,
}

impl Orders {
    /// Returns the orders of a process that starts anew, where `newest` had been named before.
    pub(crate) fn after(newest: Newest) -> Self {
        Self { newest, ..Self::default() }
    }

    pub(crate) fn role(&self) -> Role {
        self.role
    }

    pub(crate) fn newest(&self) -> &Newest {
        &self.newest
    }

    /// Returns when something has to be killed unless it is renewed.
    pub(crate) fn deadline(&self) -> Option<BootTime> {
        match self.role.standing {
            Standing::Active | Standing::Leaving | Standing::Alone => Some(self.until),
            Standing::Ending => Some(self.role.kill_at),
            Standing::Unknown | Standing::Standby => None,
        }
    }

    /// Takes an order about the role.
    ///
    /// # Errors
    /// Why it does not count.
    pub(crate) fn take(&mut self, order: &Order, now: BootTime) -> Result<(), String> {
        let generation = match order {
            Order::Active { generation, .. }
            | Order::Leave { generation, .. }
            | Order::Standby { generation, .. }
            | Order::Alone { generation, .. }
            | Order::End { generation, .. } => *generation,
            Order::Reload {} | Order::Hold { .. } | Order::Release { .. } => return Ok(()),
            Order::Retire {} => {
                self.retire(now);
                return Ok(());
            }
        };
        if let Order::Active { news: Some(news), .. } | Order::Standby { news: Some(news), .. } = order
            && !news.cluster.is_empty()
            && self.newest.cluster.strip_prefix(&news.cluster) != Some(&news.parted)
        {
            if !self.newest.cluster.is_empty() {
                // another cluster lives here now, or another history of it, and counts from the beginning
                (self.newest.generation, self.ended, self.ended_alone) = Default::default();
            }
            self.newest.cluster = format!("{}{}", news.cluster, news.parted);
        }
        let newest = self.newest.generation;
        // a role may be given up after another node's is known
        if generation < newest && !matches!(order, Order::End { .. }) {
            return Err(format!("generation {generation} has ended; the newest is {newest}"));
        }
        match order {
            Order::Active { until, .. } | Order::Leave { until, .. } => {
                if generation <= self.ended {
                    return Err(format!("generation {generation} has ended on this node"));
                }
                check(*until, now)?;
                self.until = if self.role.held() == Some(generation) { self.until.max(*until) } else { *until };
                let standing = match order {
                    Order::Leave { .. } => Standing::Leaving,
                    _ => Standing::Active,
                };
                self.role = Role { generation, ..Role::of(standing) };
            }
            Order::Alone { until, .. } => {
                if generation <= self.ended_alone {
                    return Err(format!("the time alone after generation {generation} has ended on this node"));
                }
                if self.role.standing.has_role() || self.role.standing == Standing::Ending {
                    return Err("what the role needed is still being ended".to_owned());
                }
                check(*until, now)?;
                if *until <= now {
                    return Err("its deadline has passed".to_owned());
                }
                self.until = if self.role.held() == Some(generation) { self.until.max(*until) } else { *until };
                self.ended = self.ended.max(generation);
                self.role = Role { generation, ..Role::of(Standing::Alone) };
            }
            // others may have a majority, and are heard again: at once
            Order::Standby { .. } | Order::End { .. } if self.role.standing == Standing::Alone => {
                self.ended_alone = self.ended_alone.max(self.role.generation);
                self.role = Role::ending(now);
            }
            Order::Standby { .. } => {
                if let Some(held) = self.role.held() {
                    self.ended = self.ended.max(held);
                    // what is left has the time that the lease still has
                    self.role = Role::ending(self.until);
                } else if self.role.standing != Standing::Ending {
                    self.role = Role::of(Standing::Standby);
                }
            }
            Order::End { within, .. } => {
                self.ended = self.ended.max(generation);
                let kill_at = now + (*within).min(LEASE_MAX);
                match self.role.standing {
                    // its lease may end before
                    Standing::Active | Standing::Leaving if self.role.generation <= generation => {
                        self.role = Role::ending(kill_at);
                    }
                    Standing::Ending => self.role.kill_at = self.role.kill_at.min(kill_at),
                    Standing::Active | Standing::Leaving | Standing::Standby | Standing::Unknown | Standing::Alone => {}
                }
            }
            Order::Reload {} | Order::Hold { .. } | Order::Release { .. } | Order::Retire {} => {}
        }
        self.is_retired &= matches!(order, Order::End { .. });
        self.newest.generation = newest.max(generation);
        Ok(())
    }

    fn retire(&mut self, now: BootTime) {
        self.is_retired = true;
        if let Some(held) = self.role.held() {
            self.ended = self.ended.max(held);
            self.ended_alone = self.ended_alone.max(held);
            self.role = Role::ending(now);
        } else if self.role.standing == Standing::Standby {
            self.role = Role::default();
        }
    }

    /// Returns the role that follows once everything of the active role has stopped.
    fn role_after_ending(&self) -> Role {
        if self.is_retired { Role::default() } else { Role::of(Standing::Standby) }
    }

    /// Takes a later deadline; one of another generation, or too far off, counts for nothing.
    pub(crate) fn renew(&mut self, generation: Generation, until: BootTime, now: BootTime) {
        if self.role.held() == Some(generation) && check(until, now).is_ok() {
            self.until = self.until.max(until);
        }
    }

    /// Returns whether the deadline has passed, and ends the role then.
    pub(crate) fn is_over(&mut self, now: BootTime) -> bool {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return false;
        }
        if let Some(held) = self.role.held() {
            if self.role.standing == Standing::Alone {
                self.ended_alone = self.ended_alone.max(held);
            }
            self.ended = self.ended.max(held);
            self.role = Role::default();
        } else {
            self.role = self.role_after_ending();
        }
        true
    }

    /// Notes that nothing is left of what the role needed.
    pub(crate) fn note_gone(&mut self) {
        if self.role.standing == Standing::Ending {
            self.role = self.role_after_ending();
        }
    }
}

fn check(until: BootTime, now: BootTime) -> Result<(), String> {
    if until > now + LEASE_MAX {
        return Err("its deadline is further off than any lease".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::protocol::News;
    use super::*;

    const fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    fn held(orders: &Orders) -> (Standing, Generation) {
        (orders.role().standing, orders.role().generation)
    }

    fn active(generation: u64, until: u64) -> Order {
        Order::Active { generation: Generation(generation), until: at(until), news: None }
    }

    #[test]
    fn a_role_ends_at_its_deadline_and_does_not_come_back() {
        let mut orders = Orders::default();
        orders.take(&active(3, 2000), at(0)).unwrap();
        orders.renew(Generation(3), at(3000), at(1000));
        orders.renew(Generation(4), at(9000), at(1000));
        orders.renew(Generation(3), at(99_000_000), at(1000));
        assert!(!orders.is_over(at(2999)));
        assert!(orders.is_over(at(3000)));
        assert_eq!((orders.role().standing, orders.deadline()), (Standing::Unknown, None));
        assert!(orders.take(&active(3, 5000), at(3001)).is_err(), "the same generation");
        orders.take(&active(4, 5000), at(3001)).unwrap();
        assert_eq!(held(&orders), (Standing::Active, Generation(4)));
    }

    #[test]
    fn old_generations_and_far_deadlines_are_refused() {
        let mut orders = Orders::after(Newest { generation: Generation(7), cluster: String::new() });
        assert!(orders.take(&active(6, 2000), at(0)).unwrap_err().contains("the newest is 7"));
        assert!(orders.take(&active(7, 62_000), at(0)).unwrap_err().contains("deadline"));
        assert!(orders.take(&Order::Standby { generation: Generation(6), news: None }, at(0)).is_err());
        assert_eq!(orders.role().standing, Standing::Unknown);
    }

    #[test]
    fn a_new_cluster_on_a_used_machine_counts_from_the_beginning() {
        let of = |cluster: &str, generation, until| Order::Active {
            generation: Generation(generation),
            until: at(until),
            news: Some(News { cluster: cluster.to_owned(), ..News::default() }),
        };
        let mut orders = Orders::after(Newest { generation: Generation(7), cluster: String::new() });
        assert!(orders.take(&of("old", 6, 2000), at(0)).is_err(), "an earlier release did not note whose number it is");
        orders.take(&of("old", 7, 2000), at(0)).unwrap();
        assert!(orders.is_over(at(2000)));
        orders.take(&of("new", 1, 4000), at(2100)).unwrap();
        assert_eq!(held(&orders), (Standing::Active, Generation(1)));
        assert_eq!(*orders.newest(), Newest { generation: Generation(1), cluster: "new".to_owned() });
    }

    #[test]
    fn a_role_that_is_given_up_has_time_to_stop_its_services() {
        let mut orders = Orders::default();
        orders.take(&active(3, 2000), at(0)).unwrap();
        let end = |within| Order::End { generation: Generation(3), within: Duration::from_millis(within) };
        orders.take(&end(5000), at(100)).unwrap();
        assert_eq!(orders.deadline(), Some(at(5100)));
        orders.take(&end(0), at(200)).unwrap();
        assert!(orders.is_over(at(200)));
        assert_eq!(orders.role().standing, Standing::Standby);
        assert!(orders.take(&active(3, 5000), at(300)).is_err());
        // another node is active by now, and this one gives its role up
        orders.take(&active(4, 5000), at(400)).unwrap();
        orders.take(&Order::Standby { generation: Generation(5), news: None }, at(500)).unwrap();
        orders.take(&Order::End { generation: Generation(4), within: Duration::ZERO }, at(600)).unwrap();
        assert!(orders.is_over(at(600)));
    }

    #[test]
    fn a_node_that_writes_alone_has_one_time_after_its_role_and_ends_at_once() {
        let alone = |generation, until| Order::Alone {
            generation: Generation(generation),
            until: at(until),
            news: News::default(),
        };
        let standby = |generation| Order::Standby { generation: Generation(generation), news: None };
        let mut orders = Orders::default();
        orders.take(&active(3, 2000), at(0)).unwrap();
        assert!(orders.take(&alone(3, 2500), at(1000)).is_err(), "its lease goes on");
        orders.take(&standby(3), at(1100)).unwrap();
        assert!(orders.take(&alone(3, 2500), at(1200)).is_err(), "services are being stopped");
        orders.note_gone();
        assert!(orders.take(&alone(3, 1300), at(1300)).is_err(), "which does not use up its time");
        orders.take(&alone(3, 2500), at(1300)).unwrap();
        assert_eq!((held(&orders), orders.deadline()), ((Standing::Alone, Generation(3)), Some(at(2500))));
        orders.renew(Generation(3), at(3000), at(1400));
        assert!(!orders.is_over(at(2999)));
        assert!(orders.take(&active(3, 9000), at(1500)).is_err(), "the role itself has ended");
        // a majority is heard
        orders.take(&standby(4), at(1600)).unwrap();
        assert_eq!((orders.role().standing, orders.deadline()), (Standing::Ending, Some(at(1600))));
        assert!(orders.is_over(at(1600)));
        assert!(orders.take(&alone(4, 2500), at(1700)).is_ok(), "after another role");
        assert!(orders.is_over(at(2500)) && orders.take(&alone(4, 3500), at(2600)).is_err(), "its time is over");
        orders.take(&active(5, 5000), at(2700)).unwrap();
        assert!(orders.take(&alone(4, 5000), at(2800)).is_err(), "of an older role");
    }

    #[test]
    fn a_hand_over_that_is_called_off_gives_the_services_back() {
        let mut orders = Orders::default();
        orders.take(&active(3, 2000), at(0)).unwrap();
        let leave = Order::Leave { generation: Generation(3), until: at(2500) };
        orders.take(&leave, at(100)).unwrap();
        assert_eq!((held(&orders), orders.deadline()), ((Standing::Leaving, Generation(3)), Some(at(2500))));
        orders.renew(Generation(3), at(3000), at(200));
        orders.take(&active(3, 2600), at(300)).unwrap();
        assert_eq!((held(&orders), orders.deadline()), ((Standing::Active, Generation(3)), Some(at(3000))));
        orders.take(&leave, at(400)).unwrap();
        orders.take(&Order::End { generation: Generation(3), within: Duration::from_secs(1) }, at(500)).unwrap();
        assert!(orders.take(&leave, at(600)).is_err() && orders.is_over(at(1500)));
    }
}
