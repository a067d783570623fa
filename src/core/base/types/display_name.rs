//! Displays node ids as node names in messages. hasup's logic uses ids, but operators know names.
//!
//! A message formats a member with [`NodeId::display_name`]. If it is rendered inside [`with_node_names`], the member's
//! name is printed. Otherwise, as in tests, it prints as `node 2`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use super::NodeId;

thread_local! {
    /// The node names for the message that is being rendered. Rendering is synchronous, so a thread-local suffices.
    static NAMES: RefCell<BTreeMap<NodeId, String>> = const { RefCell::new(BTreeMap::new()) };
}

/// Formats a node id as the node's name if that is known, and otherwise as `node N`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeDisplayName(pub(super) NodeId);

impl fmt::Display for NodeDisplayName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        NAMES.with_borrow(|names| match names.get(&self.0) {
            Some(name) => f.write_str(name),
            None if self.0 == NodeId::OTHER_SITE => f.write_str("the other site"),
            None => write!(f, "node {}", self.0),
        })
    }
}

/// Calls `render` with `names` as the display names of nodes. A node without an entry is displayed by id.
pub fn with_node_names<T>(names: BTreeMap<NodeId, String>, render: impl FnOnce() -> T) -> T {
    /// Restores the previous node names when dropped, even after a panic.
    struct RestoreNamesOnDrop(BTreeMap<NodeId, String>);
    impl Drop for RestoreNamesOnDrop {
        fn drop(&mut self) {
            NAMES.set(std::mem::take(&mut self.0));
        }
    }
    let _until = RestoreNamesOnDrop(NAMES.replace(names));
    render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_displayed_by_name_if_known() {
        let sentence = || format!("{} follows {}", NodeId(2).display_name(), NodeId(12).display_name());
        let names = BTreeMap::from([(NodeId(2), "db2".to_owned())]);
        assert_eq!(with_node_names(names.clone(), sentence), "db2 follows node 12");
        assert_eq!(sentence(), "node 2 follows node 12");
        assert_eq!(with_node_names(names, || with_node_names(BTreeMap::new(), sentence)), "node 2 follows node 12");
    }
}
