//! What all entries see: the role, and how the others are.

use std::collections::{BTreeMap, BTreeSet};

use hasup_core::role::{Standing, Taken};
use hasup_core::types::Generation;
use hasup_files::Report;

use super::declared::{Address, Runs, Service, What};
use super::orders::Role;
use super::protocol::{AddressState, Hindrance, HookStatus, News, ServiceState};

/// Seen by every entry's task, which looks again after each change.
#[derive(Debug, Clone, Default)]
pub(crate) struct Board {
    pub(crate) role: Role,
    /// What the daemon said last of the cluster.
    pub(crate) news: News,
    /// Whether `hasup root` is about to end: units that do not depend on the role go on without it.
    pub(crate) is_ending: bool,
    pub(crate) services: BTreeMap<String, Seen>,
    pub(crate) addresses: BTreeMap<String, SeenAddress>,
    /// The services that root has stopped for a moment.
    pub(crate) held: BTreeSet<String>,
    /// How each hook went that has run.
    pub(crate) hooks: BTreeMap<String, HookStatus>,
    /// What could not run on this machine.
    pub(crate) hindrances: Vec<Hindrance>,
    /// Whether directories are mirrored here, and what the process that does it said last.
    pub(crate) has_files: bool,
    pub(crate) files: Report,
    /// The role for which the hooks of the active node have run.
    pub(crate) told_active: Option<Taken>,
}

/// How a service is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) runs: Runs,
    pub(crate) in_minority: bool,
    pub(crate) is_unit: bool,
    pub(crate) after: Vec<String>,
    pub(crate) state: ServiceState,
    pub(crate) failure: Option<String>,
    pub(crate) failures: u32,
    /// Whether it was a task with an end, which it has reached: it counts as running.
    pub(crate) is_done: bool,
    /// Whether only a check could detect its failure, and it has none.
    pub(crate) needs_check: bool,
    /// Whether it is no longer declared, or declared otherwise: it stops, and its task ends.
    pub(crate) is_retired: bool,
}

impl Seen {
    pub(crate) fn new(service: &Service) -> Self {
        Self {
            runs: service.runs,
            in_minority: service.in_minority,
            is_unit: matches!(service.what, What::Unit(_)),
            after: service.after.clone(),
            state: ServiceState::Stopped,
            failure: None,
            failures: 0,
            is_done: false,
            needs_check: false,
            is_retired: false,
        }
    }

    fn may_be_there(&self) -> bool {
        matches!(self.state, ServiceState::Starting | ServiceState::Running | ServiceState::Stopping)
    }
}

/// How an address is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SeenAddress {
    pub(crate) is_for_reads: bool,
    pub(crate) in_minority: bool,
    pub(crate) state: AddressState,
    pub(crate) failure: Option<String>,
    /// Whether this machine has it by itself.
    pub(crate) is_fixed: bool,
    /// As for a service.
    pub(crate) is_retired: bool,
}

impl SeenAddress {
    pub(crate) fn new(address: &Address) -> Self {
        let (is_for_reads, in_minority, state) = (address.is_for_reads, address.in_minority, AddressState::Absent);
        Self { is_for_reads, in_minority, state, failure: None, is_fixed: false, is_retired: false }
    }

    /// Returns whether it is here, or cannot be.
    fn is_settled(&self) -> bool {
        matches!(self.state, AddressState::Here | AddressState::Refused)
    }
}

impl Board {
    /// Returns whether a service is to run.
    pub(crate) fn wants(&self, name: &str) -> bool {
        self.services.get(name).is_some_and(|seen| {
            !seen.is_retired
                && !self.held.contains(name)
                && (!self.is_ending || seen.is_unit && seen.runs != Runs::Active)
                && match seen.runs {
                    Runs::Everywhere => true,
                    Runs::Active => self.has_work_for(seen),
                    Runs::Standby => self.role.standing == Standing::Standby,
                }
        })
    }

    /// Returns whether this node has the role that a service of the active node needs.
    fn has_work_for(&self, seen: &Seen) -> bool {
        match self.role.standing {
            Standing::Active => true,
            Standing::Alone => seen.in_minority,
            Standing::Unknown | Standing::Standby | Standing::Leaving | Standing::Ending => false,
        }
    }

    /// Returns whether all that a service comes after run.
    pub(crate) fn may_start(&self, name: &str) -> bool {
        let is_up = |other: &String| self.services.get(other).is_some_and(|other| other.state == ServiceState::Running);
        self.services.get(name).is_some_and(|seen| {
            seen.after.iter().all(is_up)
                && (seen.runs != Runs::Active || self.are_addresses_settled() && self.are_files_settled())
        })
    }

    /// Returns whether all that come after a service have stopped.
    pub(crate) fn may_stop(&self, name: &str) -> bool {
        // the others are to go on meanwhile
        self.held.contains(name)
            || !self.services.values().any(|seen| seen.after.iter().any(|other| other == name) && seen.may_be_there())
    }

    /// Returns whether an address is to be here.
    pub(crate) fn wants_address(&self, name: &str) -> bool {
        self.addresses.get(name).is_some_and(|seen| {
            !seen.is_retired
                && match self.role.standing {
                    Standing::Active | Standing::Leaving => !seen.is_for_reads || self.news.reads,
                    // those that use it come first
                    Standing::Ending => !seen.is_for_reads && self.is_service_left(),
                    Standing::Standby => seen.is_for_reads && self.news.reads,
                    Standing::Alone => seen.in_minority,
                    Standing::Unknown => false,
                }
        })
    }

    /// Returns whether this node has all files that were confirmed before it became active.
    fn are_files_settled(&self) -> bool {
        // who writes alone has what is on its disk
        !self.has_files || self.role.standing == Standing::Alone || self.files.settled == Some(self.news.taken)
    }

    fn are_addresses_settled(&self) -> bool {
        let is_alone = self.role.standing == Standing::Alone;
        let is_to_come =
            |seen: &&SeenAddress| !seen.is_for_reads && !seen.is_retired && (!is_alone || seen.in_minority);
        self.addresses.values().filter(is_to_come).all(SeenAddress::is_settled)
    }

    /// Returns whether the role is to be kept for a moment, as services still run, or have written files that the others lack.
    pub(crate) fn is_busy(&self) -> bool {
        // also while active: the daemon may read this before its order to leave has arrived
        let is_source = self.has_files && self.role.standing.has_role() && self.news.taken.is_known();
        self.is_service_left() || is_source && !(self.role.standing == Standing::Leaving && self.files.may_leave)
    }

    /// Returns whether any service may be left that runs on the active node alone.
    pub(crate) fn is_service_left(&self) -> bool {
        self.services.values().any(|seen| seen.runs == Runs::Active && seen.may_be_there())
    }

    /// Returns whether anything may be left of what is on the active node alone.
    pub(crate) fn is_active_left(&self) -> bool {
        let is_here = |seen: &SeenAddress| !seen.is_for_reads && seen.state == AddressState::Here;
        self.is_service_left() || self.addresses.values().any(is_here)
    }

    /// Returns whether nothing is left that ends with `hasup root`.
    pub(crate) fn is_idle(&self) -> bool {
        !self.services.iter().any(|(name, seen)| seen.may_be_there() && !self.wants(name))
    }

    /// Returns the generation that services of the active node are told.
    pub(crate) fn generation(&self) -> Option<Generation> {
        matches!(self.role.standing, Standing::Active | Standing::Alone).then_some(self.role.generation)
    }

    /// Returns the role that this node has, once each address and service of it was tried.
    pub(crate) fn settled(&self) -> Option<Taken> {
        (self.role.standing == Standing::Active && self.is_all_tried()).then_some(self.news.taken)
    }

    /// Returns the generation after whose end this node writes alone, once each address and service for that was tried.
    pub(crate) fn settled_alone(&self) -> Option<Generation> {
        (self.role.standing == Standing::Alone && self.is_all_tried()).then_some(self.role.generation)
    }

    fn is_all_tried(&self) -> bool {
        self.are_addresses_settled()
            && self.are_files_settled()
            && self.services.iter().all(|(name, seen)| {
                let is_elsewhere = seen.runs == Runs::Standby || seen.runs == Runs::Active && !self.has_work_for(seen);
                is_elsewhere || seen.is_retired || self.held.contains(name) || self.was_tried(seen)
            })
    }

    /// Returns whether a service runs, or cannot: it or one that it waits for has failed.
    fn was_tried(&self, seen: &Seen) -> bool {
        let cannot = |other: &Seen| other.state != ServiceState::Running && self.was_tried(other);
        let waits_in_vain = || {
            let is_held = seen.after.iter().any(|other| self.held.contains(other));
            is_held || seen.after.iter().filter_map(|other| self.services.get(other)).any(cannot)
        };
        seen.state == ServiceState::Running || seen.failures > 0 || waits_in_vain()
    }

    /// Returns the role for which all is done that a new active node does.
    pub(crate) fn ready(&self) -> Option<Taken> {
        self.settled().filter(|taken| self.told_active == Some(*taken))
    }
}
