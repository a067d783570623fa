//! The zones and replicas of a chaos run's cluster.
//!
//! The data nodes fill the zones in the order of their hosts. The last hosts are the replicas, and go to the zones in
//! turn.

use std::fmt;
use std::str::FromStr;

use crate::kinds::ScheduleStepKind;
use crate::{ChaosFault, FaultTarget, HOSTS_MAX, Schedule};

/// The maximum number of data nodes in a cluster.
const DATA_NODES_MAX: u8 = 5;
/// The default number of data nodes in a run without zones.
const DEFAULT_DATA_NODES: u8 = 3;

/// The number of data nodes in each of at least two zones, written as `2+2+1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneSizes(Vec<u8>);

/// The text is not a valid [`ZoneSizes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("give the data nodes of two or more zones, at most {DATA_NODES_MAX} in all, such as `2+2+1`")]
pub struct ZoneSizesError;

impl FromStr for ZoneSizes {
    type Err = ZoneSizesError;

    fn from_str(text: &str) -> Result<Self, ZoneSizesError> {
        let sizes: Vec<u8> = text.split('+').map(str::parse).collect::<Result<_, _>>().map_err(|_| ZoneSizesError)?;
        let total: usize = sizes.iter().copied().map(usize::from).sum();
        let is_valid = sizes.len() >= 2 && !sizes.contains(&0) && total <= usize::from(DATA_NODES_MAX);
        is_valid.then_some(Self(sizes)).ok_or(ZoneSizesError)
    }
}

impl fmt::Display for ZoneSizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(u8::to_string).collect::<Vec<_>>().join("+"))
    }
}

/// The assignment of a run's hosts to zones and replicas. The default has neither.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    pub zones: Option<ZoneSizes>,
    /// The number of hosts that join as replicas.
    pub replicas: u8,
}

impl Layout {
    /// Returns the layout that a schedule's text declares. Invalid statements are left for the parser to report.
    pub(crate) fn declared_in(text: &str) -> Self {
        let mut layout = Self::default();
        for line in text.lines().filter_map(|line| line.split('#').next()) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["zones", sizes] => layout.zones = sizes.parse().ok(),
                ["replicas", number] => layout.replicas = number.parse().unwrap_or(0),
                _ => {}
            }
        }
        layout
    }

    /// Returns the number of hosts for this layout, with three data nodes unless it has zones.
    #[must_use]
    pub fn hosts(&self) -> u8 {
        let data_nodes = self.zones.as_ref().map_or(DEFAULT_DATA_NODES, |sizes| sizes.0.iter().sum());
        data_nodes.saturating_add(self.replicas)
    }

    /// Returns the replicas among all `hosts` of a run.
    #[must_use]
    pub fn replicas_among<'a, T>(&self, hosts: &'a [T]) -> &'a [T] {
        &hosts[hosts.len().saturating_sub(self.replicas.into())..]
    }

    /// Returns the name of the zone of the host at `index`, or `None` without zones.
    #[must_use]
    pub fn zone_of(&self, index: usize) -> Option<String> {
        let sizes = &self.zones.as_ref()?.0;
        let of_data_nodes = sizes.iter().enumerate().flat_map(|(zone, size)| std::iter::repeat_n(zone, (*size).into()));
        let of_replicas = (0..sizes.len()).cycle();
        of_data_nodes.chain(of_replicas).nth(index).map(|zone| format!("z{}", zone + 1))
    }

    /// Returns why this layout does not fit a run with that many `hosts`, or `None` if it does.
    #[must_use]
    pub fn host_count_problem(&self, hosts: usize) -> Option<String> {
        let needed = self.hosts();
        if self.replicas > 0 && hosts <= usize::from(self.replicas) {
            Some(format!("{hosts} hosts leave no data node beside {} replicas", self.replicas))
        } else if hosts > usize::from(HOSTS_MAX) && self.replicas > 0 {
            Some(format!("the data nodes and replicas need {hosts} hosts, and a run can have {HOSTS_MAX}"))
        } else if self.zones.is_some() && hosts != usize::from(needed) {
            Some(format!("the zones and replicas need exactly {needed} hosts, and the run has {hosts}"))
        } else {
            None
        }
    }
}

/// Returns an error message for each way in which the schedule's layout does not fit its `hosts` or its steps.
pub(crate) fn find_misfits(schedule: &Schedule, hosts: usize) -> Vec<String> {
    let layout = &schedule.layout;
    let mut problems = Vec::from_iter(layout.host_count_problem(hosts));

    let is_zone = |target: &FaultTarget| matches!(target, FaultTarget::ZoneOf(_));
    let targets_zone = schedule.steps.iter().any(|step| {
        is_zone(&step.target) || matches!(&step.fault, ChaosFault::Split(more) if more.iter().any(is_zone))
    });
    if targets_zone && layout.zones.is_none() {
        problems.push("`zone:HOST` needs zones: add a statement such as `zones 1+1+1`".to_owned());
    }

    // Their checkers expect that any node can be rebuilt, and can take over.
    let needs_equal_nodes = schedule.uses_features() || schedule.has_fault_kind(ScheduleStepKind::is_breakage);
    if needs_equal_nodes && *layout != Layout::default() {
        problems.push("`zones` and `replicas` cannot be combined with features or `break` steps".to_owned());
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ScheduleError, hosts_needed};

    const HOSTS: [&str; 10] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9", "n10"];

    fn parse(statements: &str) -> Result<Schedule, ScheduleError> {
        Schedule::parse(&format!("{statements}\nend 9s"), &HOSTS[..hosts_needed(statements).into()])
    }

    #[test]
    fn data_nodes_fill_the_zones_and_replicas_go_to_them_in_turn() {
        let layout = parse("zones 2+1\nreplicas 3").unwrap().layout;
        let zones: Vec<String> = (0..layout.hosts().into()).filter_map(|index| layout.zone_of(index)).collect();
        assert_eq!(zones, ["z1", "z1", "z2", "z1", "z2", "z1"]);
        assert_eq!(layout.replicas_among(&HOSTS[..6]), ["n4", "n5", "n6"]);
    }

    #[test]
    fn number_of_hosts_follows_from_the_layout() {
        let texts = ["", "zones 1+1", "zones 2+2+1\nreplicas 2", "replicas 1", "replicas 1\nat 1s cut n6"];
        assert_eq!(texts.map(hosts_needed), [3, 2, 7, 4, 6]);
    }

    #[test]
    fn zones_imply_two_zones_unless_another_durability_is_set() {
        let options = ["", "option durability=two_zones", "option durability=two_nodes"];
        let outcomes = options.map(|option| {
            let schedule = parse(&format!("zones 2+1\n{option}")).unwrap();
            (schedule.needs_two_zones(), schedule.start_options().iter().any(|it| it.starts_with("durability")))
        });
        assert_eq!(outcomes, [(true, false), (true, false), (false, true)]);
        assert!(!parse("replicas 1").unwrap().needs_two_zones());
    }

    #[test]
    fn layout_that_no_run_can_have_is_rejected() {
        for (statements, message) in [
            ("zones 3", "two or more zones"),
            ("zones 2+0", "two or more zones"),
            ("zones 3+3", "at most 5"),
            ("zones 200+200", "at most 5"),
            ("replicas 0", "number of replicas"),
            ("zones 2+2+1\nreplicas 5", "a run can have 9"),
            ("zones 2+1\nat 1s cut n4", "need exactly 3 hosts"),
            ("at 1s crash zone:active", "needs zones"),
            ("at 1s split n1 zone:n2", "needs zones"),
            ("zones 2+1\nat 1s crash zone:zone:n1", "is not a host"),
            ("zones 2+1\nat 1s part zone:n1 zone:n3", "use `split`"),
            ("zones 2+1\nno-postgres", "needs a database"),
            ("replicas 1\nconsul", "Consul's agents"),
            ("replicas 1\nfeatures pool", "cannot be combined"),
        ] {
            let error = parse(statements).unwrap_err().to_string();
            assert!(error.contains(message), "{statements}: {error}");
        }
        assert!(Schedule::parse("replicas 3\nend 1s", &HOSTS[..3]).is_err());
    }
}
