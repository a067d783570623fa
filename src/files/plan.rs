//! What a node does with a page of entries from another one. Pure: known entries and the page in, steps out.

use std::collections::BTreeSet;

use super::item::{Item, Kind, Version};
use super::notes::Line;
use super::tree::{Page, Tree};

/// How a node treats what another one has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// As its source: it becomes the same.
    Follow,
    /// As one of those that followed the source before: the later version of each entry counts. What one of them has seen and no
    /// longer has was deleted by the source.
    Merge {
        /// Up to where the other one has seen all changes.
        theirs: Version,
        /// Whether the other one has not heard of the newest source: what that did not know of its changes is undone.
        is_behind: bool,
    },
}

impl Rule {
    /// Returns how the node with the line `own` treats what one with the line `theirs` has.
    pub(crate) fn merge(own: &Line, theirs: &Line) -> Self {
        // what is missing there may have been deleted by a change that is undone
        let is_all_counted = own.counted(theirs.position) == theirs.position;
        let position = if is_all_counted { theirs.position } else { Version::default() };
        Self::Merge { theirs: position, is_behind: theirs.generation < own.generation }
    }
}

/// The steps, in this order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Folders to be made or dressed anew, those above first.
    pub(crate) folders: Vec<Item>,
    /// Files whose content is here, and symbolic links.
    pub(crate) quick: Vec<Item>,
    /// Files whose content is to be fetched.
    pub(crate) fetch: Vec<Item>,
    /// What goes, the deepest first.
    pub(crate) remove: Vec<Vec<u8>>,
    /// The first version that this node does not take: it has not seen all changes from there on.
    pub(crate) refused: Option<Version>,
}

impl Plan {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Plans how to take over a page; `accepts` says which entries may be taken from others at all.
pub(crate) fn plan(tree: &Tree, line: &Line, page: Page, rule: Rule, accepts: impl Fn(&Item) -> bool) -> Plan {
    let mut plan = Plan::default();
    let goes = |path: &Vec<u8>| match rule {
        Rule::Follow => true,
        Rule::Merge { theirs, .. } => {
            tree.version(path).is_some_and(|version| !version.is_local() && version <= theirs)
        }
    };
    plan.remove = tree.missing_from(&page);
    plan.remove.retain(goes);
    plan.remove.sort_unstable();
    plan.remove.reverse();
    // of several equal files that have become names of one, only the first can stay in place
    let mut new_links = BTreeSet::new();
    for item in page.items {
        let own = tree.get(&item.path);
        let is_wanted = match (rule, &own) {
            (Rule::Follow, Some(own)) => *own != item,
            (Rule::Follow, None) => true,
            (Rule::Merge { .. }, Some(own)) => item.version > own.version,
            (Rule::Merge { .. }, None) => item.version > line.position,
        };
        let is_undone = matches!(rule, Rule::Merge { is_behind: true, .. }) && !line.knows(item.version);
        if !is_wanted || is_undone {
            continue;
        }
        if !accepts(&item) {
            plan.refused = Some(plan.refused.map_or(item.version, |first| first.min(item.version)));
            continue;
        }
        let has_content = match (&item.kind, own.map(|own| own.kind)) {
            (Kind::File { hash, link, .. }, Some(Kind::File { hash: known, link: known_link, .. })) => {
                // a file may get a second name, or lose it; one that shares its content here by another link is made anew
                let others = |link: u64| tree.linked(link).iter().filter(|path| **path != item.path).count();
                let mut is_first_name =
                    || others(*link) + others(known_link) == 0 && (*link == 0 || new_links.insert(*link));
                *hash == known && (*link == known_link || is_first_name())
            }
            (Kind::File { .. }, _) => false,
            _ => true,
        };
        match item.kind {
            Kind::Folder => plan.folders.push(item),
            _ if has_content => plan.quick.push(item),
            _ => plan.fetch.push(item),
        }
    }
    plan.folders.sort_unstable_by(|one, other| one.path.cmp(&other.path));
    plan.fetch.sort_unstable_by(|one, other| one.path.cmp(&other.path));
    plan
}

#[cfg(test)]
mod tests {
    use super::super::item::tests::file;
    use super::super::tree::Seen;
    use super::*;

    fn tree(items: &[(&str, u64)]) -> Tree {
        let mut tree = Tree::new();
        items
            .iter()
            .for_each(|(path, version)| tree.put(&file(path, &version.to_le_bytes(), *version), Seen::default()));
        tree
    }

    fn steps(own: &[(&str, u64)], position: u64, other: &[(&str, u64)], rule: Rule) -> (String, String) {
        let (own, other) = (tree(own), tree(other));
        let line = Line { position: Version(position), ..Line::default() };
        let plan = plan(&own, &line, other.answer(&own.question(0)), rule, |_| true);
        let names = |paths: Vec<Vec<u8>>| String::from_utf8(paths.join(&b' ')).unwrap();
        (names(plan.fetch.into_iter().map(|item| item.path).collect()), names(plan.remove))
    }

    #[test]
    fn a_copy_becomes_as_its_source() {
        let own = [("same", 1), ("old", 2), ("gone", 3), ("local", 0)];
        let source = [("same", 1), ("old", 5), ("new", 4)];
        assert_eq!(steps(&own, 3, &source, Rule::Follow), ("new old".to_owned(), "local gone".to_owned()));
    }

    #[test]
    fn equal_files_that_were_linked_on_the_source_are_linked_here() {
        let (mut own, mut source) = (Tree::new(), Tree::new());
        for name in ["a", "b"] {
            own.put(&file(name, b"same", 1), Seen::default());
            let kind = Kind::File { size: 4, hash: *blake3::hash(b"same").as_bytes(), link: 7 };
            source.put(&Item { kind, ..file(name, b"same", 2) }, Seen::default());
        }
        let plan = plan(&own, &Line::default(), source.answer(&own.question(0)), Rule::Follow, |_| true);
        assert_eq!((plan.quick.len(), plan.fetch.len()), (1, 1));
    }

    /// Method: a source dies with changes that nobody knew, and is back when the one after it dies.
    #[test]
    fn what_was_undone_does_not_come_back_with_the_next_source() {
        let version = |count| Version::begin(1).0 + count;
        let own = tree(&[("changed", version(1)), ("deleted", version(2))]);
        let other = tree(&[("changed", version(3)), ("new", version(4))]);
        let mut line = Line { position: Version(version(2)), ..Line::default() };
        let former = Line { position: Version(version(5)), generation: 1, ..Line::default() };
        line.lead(2, Vec::new());
        let rule = Rule::merge(&line, &former);
        assert!(plan(&own, &line, other.answer(&own.question(0)), rule, |_| true).is_empty());
    }

    #[test]
    fn a_new_source_takes_what_is_newer_and_leaves_what_was_undone() {
        let own = [("both", 1), ("mine", 9), ("undone-there", 2), ("changed-here", 0), ("local", 0)];
        let other = [("both", 1), ("confirmed", 8), ("undone-here", 3), ("changed-here", 4), ("mine", 5)];
        let rule = Rule::Merge { theirs: Version(8), is_behind: false };
        let expected = ("changed-here confirmed".to_owned(), "undone-there".to_owned());
        assert_eq!(steps(&own, 3, &other, rule), expected);
        // who has seen less undoes less
        assert_eq!(steps(&own, 3, &other, Rule::Merge { theirs: Version(1), is_behind: false }).1, "");
    }
}
