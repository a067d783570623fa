//! Random schedules for the formation of a cluster by the servers of `hasup agent` (L32).
//!
//! The servers run the real decision function. A cluster is modeled as a set of voters that acts while a majority of
//! them can be reached. `HASUP_SIM_FORMATION_SEED=n` runs one seed and prints its trace.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use hasup_ha::formation::{
    EmptyServer, FormationState, FormationStep, FormationView, ImportOffer, ServerId, ServerStatus, decide_formation,
};

use crate::parallel::find_lowest_seed;
use crate::rng::Rng;
use crate::run::env_number;

/// The number of random events in a schedule, and of the events without faults that follow.
const EVENTS: usize = 600;

/// A rule that a test leaves out, to show that the schedules would notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    /// The founder needs no majority of the listed servers.
    NoMajority,
    /// A crash loses the promise.
    VolatilePromise,
    /// A new cluster serves clients before it has all its voters.
    OpensAtOnce,
}

struct Server {
    disk: EmptyServer,
    /// The index of the cluster that the server is a member of.
    cluster: Option<usize>,
    is_up: bool,
    /// Servers reach each other if their sides are equal.
    side: u64,
    /// The responses of the round in progress, and the number of servers that were dialed.
    round: (Vec<(SocketAddr, ServerStatus)>, usize),
    /// The servers that this one has learned of since its start.
    learned: BTreeSet<usize>,
}

struct Cluster {
    /// The voters, each with the index of its machine.
    voters: BTreeSet<(ServerId, usize)>,
    needs: usize,
    is_open: bool,
}

struct Formation {
    rng: Rng,
    servers: Vec<Server>,
    clusters: Vec<Cluster>,
    has_lost_disk: bool,
    /// Whether `bootstrap_expect` is a majority of all servers, so that it suffices without `retry_join`.
    expects_majority: bool,
    /// Whether all servers list only the first one, and learn of each other through it.
    has_seed: bool,
    defect: Option<Defect>,
    trace: Vec<String>,
}

fn address(server: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, server as u8], 8301))
}

impl Formation {
    fn new(seed: u64, defect: Option<Defect>) -> Self {
        let mut rng = Rng::new(seed);
        let (count, expects) = rng.pick(&[(3, 3), (3, 1), (4, 3), (4, 3), (4, 2), (5, 5)]);
        let is_migration = rng.chance(250);
        let server = |index| {
            let state = FormationState { id: ServerId(rng.bits()), attempt: 0, promise: None };
            let disk = EmptyServer {
                state,
                expects: (index == 0 || rng.chance(850)).then_some(expects),
                import: (is_migration && index == 0).then_some(ImportOffer {
                    last_index: 7,
                    age_ms: 10,
                    is_from_last_leader: true,
                }),
                consul_idle_ms: is_migration.then_some(20),
                was_member: false,
            };
            Server {
                disk,
                cluster: None,
                is_up: rng.chance(500),
                side: 0,
                round: Default::default(),
                learned: BTreeSet::new(),
            }
        };
        let servers = (0..count).map(server).collect();
        let expects_majority = expects > count / 2;
        let has_seed = expects_majority && rng.chance(400);
        Self {
            rng,
            servers,
            clusters: Vec::new(),
            has_lost_disk: false,
            expects_majority,
            has_seed,
            defect,
            trace: Vec::new(),
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.servers[to].is_up && self.servers[to].side == self.servers[from].side
    }

    /// Returns whether a majority of the cluster's voters still have their disks and are among `counts`.
    fn has_quorum(&self, cluster: &Cluster, counts: impl Fn(usize) -> bool) -> bool {
        let left = cluster.voters.iter().filter(|(id, at)| self.servers[*at].disk.state.id == *id && counts(*at));
        left.count() > cluster.voters.len() / 2
    }

    fn inject_fault(&mut self, at: usize, loses_disks: bool) {
        let (kind, id) = (self.rng.between(0, 5), ServerId(self.rng.bits()));
        self.trace.push(format!("fault {kind} on {at}"));
        let server = &mut self.servers[at];
        match kind {
            0 | 1 => server.side = 1 - server.side,
            2 | 3 => server.is_up = true,
            4 if loses_disks => {
                let state = FormationState { id, attempt: 0, promise: None };
                server.disk = EmptyServer { state, import: None, consul_idle_ms: None, ..server.disk };
                (server.cluster, server.round, self.has_lost_disk) = (None, Default::default(), true);
            }
            _ => {
                (server.is_up, server.round) = (self.rng.chance(500), Default::default());
                server.learned.clear();
                if self.defect == Some(Defect::VolatilePromise) {
                    server.disk.state.promise = None;
                }
            }
        }
    }

    /// Lets an empty server dial one more server or, at the end of its round, decide. Its responses age meanwhile.
    fn advance(&mut self, at: usize, loss_per_mille: u64) -> Result<(), &'static str> {
        // A cluster greets the listed servers that are absent.
        if self.servers[at].is_up && self.servers[at].cluster.is_some() && self.reaches(at, 0) {
            self.servers[0].learned.insert(at);
        }
        if !self.servers[at].is_up || self.servers[at].cluster.is_some() {
            return Ok(());
        }
        let next = self.servers[at].round.1;
        if next < self.servers.len() {
            let peer = &self.servers[next];
            let status = if peer.cluster.is_some() { ServerStatus::Member } else { ServerStatus::Empty(peer.disk) };
            let is_known = !self.has_seed || next == 0 || self.servers[at].learned.contains(&next);
            let arrives = is_known && self.reaches(at, next) && !self.rng.chance(loss_per_mille);
            if arrives {
                // A member names only the members, and learns nothing.
                let named = |server: &usize| match peer.cluster {
                    Some(cluster) => self.servers[*server].cluster == Some(cluster),
                    None => peer.learned.contains(server),
                };
                let mut known: BTreeSet<usize> = (0..self.servers.len()).filter(named).chain([at, next]).collect();
                known.append(&mut self.servers[at].learned);
                self.servers[next].learned.extend(&known);
                self.servers[at].learned = known;
            }
            self.servers[at].round.0.extend(arrives.then_some((address(next), status)));
            self.servers[at].round.1 += 1;
            return Ok(());
        }
        let listed = (0..self.servers.len()).filter(|_| self.defect != Some(Defect::NoMajority));
        let listed = listed.filter(|server| !self.has_seed || *server == 0);
        let view = FormationView {
            me: self.servers[at].disk,
            address: address(at),
            listed: listed.map(|server| Some(address(server))).collect(),
            has_waited: self.expects_majority && self.rng.chance(500),
            responses: std::mem::take(&mut self.servers[at].round).0,
        };
        let step = decide_formation(&view);
        self.trace.push(format!("{at}: {step:?}"));
        match step {
            FormationStep::Wait(_) => {}
            FormationStep::Persist(state) => self.servers[at].disk.state = state,
            FormationStep::Join(members) => {
                let member = self.rng.pick(&members);
                self.join(at, (0..self.servers.len()).find(|server| address(*server) == member).unwrap());
            }
            FormationStep::Found { servers } => {
                let has_data = self.servers.iter().filter(|server| server.disk.consul_idle_ms.is_some()).count();
                if view.me.import.is_none() && has_data > self.servers.len() - servers {
                    return Err("a server with Consul's data has helped to found an empty cluster");
                }
                let is_open = servers == 1 || self.defect == Some(Defect::OpensAtOnce);
                self.clusters.push(Cluster { voters: [(view.me.state.id, at)].into(), needs: servers, is_open });
                self.servers[at].cluster = Some(self.clusters.len() - 1);
            }
        }
        Ok(())
    }

    /// Lets a server join through `member`. The cluster first removes the machine's former identity, and the server may
    /// crash in between.
    fn join(&mut self, at: usize, member: usize) {
        let Some(index) = self.servers[member].cluster.filter(|_| self.reaches(at, member)) else { return };
        if !self.has_quorum(&self.clusters[index], |voter| self.reaches(member, voter)) {
            return;
        }
        let cluster = &mut self.clusters[index];
        cluster.voters.retain(|(_, machine)| *machine != at);
        if self.rng.chance(800) {
            cluster.voters.insert((self.servers[at].disk.state.id, at));
            cluster.is_open |= cluster.voters.len() >= cluster.needs;
            self.servers[at].cluster = Some(index);
        }
    }

    fn check_safety(&self) -> Result<(), &'static str> {
        if self.clusters.len() > 1 && !self.has_lost_disk {
            return Err("two clusters were founded");
        }
        let may_serve = |cluster: &&Cluster| cluster.is_open && self.has_quorum(cluster, |_| true);
        if self.clusters.iter().filter(may_serve).count() > 1 { Err("two clusters can serve clients") } else { Ok(()) }
    }

    fn run(&mut self) -> Result<(), &'static str> {
        // With fewer than three expected servers, two voters and two other servers can each be a cluster.
        let loses_disks = self.servers[0].disk.expects >= Some(3) && self.rng.chance(600);
        let (fault_rate, loss) = (self.rng.pick(&[20, 60, 150]), self.rng.pick(&[0, 100, 400]));
        let last = self.servers.len() as u64 - 1;
        for _ in 0..EVENTS {
            let at = self.rng.between(0, last) as usize;
            if self.rng.chance(fault_rate) {
                self.inject_fault(at, loses_disks);
            } else {
                self.advance(at, loss)?;
            }
            self.check_safety()?;
        }
        self.servers.iter_mut().for_each(|server| (server.is_up, server.side) = (true, 0));
        for _ in 0..2 * EVENTS {
            let at = self.rng.between(0, last) as usize;
            self.advance(at, 0)?;
            self.check_safety()?;
        }
        let is_formed = self.servers.iter().all(|server| server.cluster == Some(0)) && self.clusters[0].is_open;
        if is_formed || self.has_lost_disk { Ok(()) } else { Err("the servers have not formed a cluster") }
    }
}

#[test]
fn servers_form_exactly_one_cluster() {
    if let Some(seed) = env_number("HASUP_SIM_FORMATION_SEED") {
        let mut formation = Formation::new(seed, None);
        let outcome = formation.run();
        println!("{}", formation.trace.join("\n"));
        return assert_eq!(outcome, Ok(()));
    }
    let seeds = 20 * env_number("HASUP_SIM_SEEDS").unwrap_or(1_500);
    let found = find_lowest_seed(seeds, |seed| Formation::new(seed, None).run().err());
    assert_eq!(found, None, "replay the seed with HASUP_SIM_FORMATION_SEED");
}

#[test]
fn schedules_detect_missing_rules_of_formation() {
    for defect in [Defect::NoMajority, Defect::VolatilePromise, Defect::OpensAtOnce] {
        let has_two = |seed| Formation::new(seed, Some(defect)).run().err().filter(|why| why.starts_with("two"));
        assert!(find_lowest_seed(200_000, has_two).is_some(), "{defect:?}");
    }
}
