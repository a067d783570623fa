//! Why a node stands for no election.

use parking_lot::Mutex;

/// What keeps a node from asking for votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Aloof {
    /// Another machine may run a copy of this node: no two may be voted for, or vote, as one.
    Copied,
    /// It has only just begun, and the cluster may have been recovered without it.
    Young,
    /// The cluster was recovered without it: its group decides nothing any more, and answers nobody.
    Left,
    /// The node was removed from the cluster: its copy of the store is stale for good.
    Removed,
    /// Its log is being replaced, as its state differed from the majority's.
    Repairing,
}

/// The reasons that hold now.
#[derive(Debug, Default)]
pub(super) struct Reasons(Mutex<Vec<Aloof>>);

impl Reasons {
    /// Adds a reason or takes it away, and tells `then`, one call after the other, whether any holds.
    pub(super) fn set(&self, why: Aloof, holds: bool, then: impl FnOnce(bool)) {
        let mut reasons = self.0.lock();
        reasons.retain(|held| *held != why);
        reasons.extend(holds.then_some(why));
        then(!reasons.is_empty());
    }

    pub(super) fn has(&self, why: Aloof) -> bool {
        self.0.lock().contains(&why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_stays_aloof_until_the_last_reason_is_gone() {
        let reasons = Reasons::default();
        let set = |why, holds| {
            let mut told = None;
            reasons.set(why, holds, |is_aloof| told = Some(is_aloof));
            told.unwrap()
        };
        assert!(set(Aloof::Young, true) && set(Aloof::Copied, true) && set(Aloof::Copied, true));
        assert!(set(Aloof::Young, false) && reasons.has(Aloof::Copied) && !reasons.has(Aloof::Young));
        assert!(!set(Aloof::Copied, false) && !set(Aloof::Left, false));
    }
}
