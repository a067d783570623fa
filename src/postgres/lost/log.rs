//! Reads what `pg_waldump` prints: which transactions a log holds, and which places of which tables they wrote.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::Lsn;

/// Where a table's rows are: tablespace, database, and the number of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Table {
    pub(super) space: u32,
    pub(super) database: u32,
    pub(super) file: u32,
}

/// A version of a row: block, and number within it.
pub(super) type Place = (u32, u32);

/// What one record did to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Inserted(Place),
    /// Several at once. It may not be said where in the block.
    InsertedMany(u32, Vec<u32>),
    /// From where to where, and whether a column of a key may have changed.
    Updated(Place, Place, bool),
    Deleted(Place),
    /// The record here has an image of this block.
    Imaged(u32, Lsn),
}

/// The newest image of a block, and what it cannot know of.
#[derive(Debug)]
struct Image {
    at: Lsn,
    /// The numbers under which rows were written since.
    newer: BTreeSet<u32>,
}

/// What a log says, up to its end.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// The transactions that were committed from the fork on, by their numbers: when, and their parts.
    committed: BTreeMap<u32, (String, Vec<u32>)>,
    changes: Vec<(u32, Table, Change)>,
    /// The sequences that were used, by transaction.
    sequences: BTreeSet<(u32, Table)>,
    /// What the first transaction after the fork is at least called.
    next: Option<u32>,
    /// The first number that was not yet given out somewhere before the fork.
    free_at: Option<u32>,
}

/// What committed transactions did to a table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Done {
    /// The new versions of rows that are there in the end.
    pub(super) written: BTreeSet<Place>,
    /// The blocks that have further ones, somewhere.
    pub(super) filled: BTreeSet<u32>,
    /// The versions that were there at the fork and are no more.
    pub(super) removed: BTreeMap<Place, Gone>,
}

/// A version of a row that is no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gone {
    /// The transaction that ended it.
    pub(super) transaction: u32,
    /// The version in its place, if any.
    pub(super) by: Option<Place>,
    /// Whether it may have been made since the fork: where several rows were written at once, the log's text does not always say where.
    pub(super) may_be_new: bool,
    /// Whether the version in its place may have another key.
    pub(super) has_other_key: bool,
    /// The record with an image of its page in which it is.
    pub(super) image: Option<Lsn>,
}

/// Returns whether transaction `one` is older than `other`: their numbers begin anew after four billion.
pub(super) fn is_older(one: u32, other: u32) -> bool {
    one.wrapping_sub(other).cast_signed() < 0
}

/// Returns the number behind the first of `names` that stands in `text`.
fn number(text: &str, names: &[&str]) -> Option<u32> {
    let rest = names.iter().find_map(|name| text.split_once(name))?.1;
    rest[..rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len())].parse().ok()
}

fn table(text: &str) -> Option<Table> {
    let mut parts = text.split([' ', ',']).next()?.split('/').map(str::parse);
    let mut part = || parts.next()?.ok();
    Some(Table { space: part()?, database: part()?, file: part()? })
}

/// Returns the blocks of tables that a record speaks of; those of indexes and maps of free space look the same, or name their kind.
fn blocks(description: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<(Table, u32)> {
    let references = description.split(", blkref #").skip(1);
    let read = |reference: &str| Some((table(reference.split_once("rel ")?.1)?, number(reference, &[" blk "])?));
    references.filter(|reference| is_wanted(reference) && !reference.contains(" fork ")).filter_map(read).collect()
}

impl Log {
    /// Takes a line of the output. `fork` is where the log of this node parts from the cluster's.
    pub(super) fn read(&mut self, line: &str, fork: Lsn) {
        let Some((head, description)) = line.split_once(", desc: ") else { return };
        let Some(manager) = head.strip_prefix("rmgr: ").and_then(|rest| rest.split(' ').next()) else { return };
        let field = |name: &str| Some(head.split_once(name)?.1.split(',').next()?.trim());
        let Some(transaction) = field(", tx:").and_then(|text| text.parse::<u32>().ok()) else { return };
        let Some(at) = field(", lsn:").and_then(|text| text.parse::<Lsn>().ok()) else { return };
        if at < fork {
            self.before_fork(manager, transaction, description);
        }
        if matches!(manager, "Heap" | "Heap2" | "XLOG") && description.contains(" FPW") {
            let imaged = blocks(description, |reference| reference.contains(" FPW")).into_iter();
            self.changes.extend(imaged.map(|(table, block)| (transaction, table, Change::Imaged(block, at))));
        }
        match manager {
            "Transaction" if at >= fork => self.end(transaction, description),
            "Heap" | "Heap2" => {
                let found = blocks(description, |_| true);
                if let Some((table, change)) = change(description, &found) {
                    self.changes.push((transaction, table, change));
                }
            }
            "Sequence" => {
                self.sequences.extend(blocks(description, |_| true).first().map(|(table, _)| (transaction, *table)))
            }
            _ => {}
        }
    }

    fn before_fork(&mut self, manager: &str, transaction: u32, description: &str) {
        let mut is_given_out_below = |next: u32| {
            if self.next.is_none_or(|known| is_older(known, next)) {
                self.next = Some(next);
            }
        };
        if transaction > 0 {
            is_given_out_below(transaction.wrapping_add(1));
        }
        let told = match manager {
            "Standby" => number(description, &["nextXid "]),
            // with the epoch before it
            "XLOG" => description.split_once("; xid ").and_then(|(_, rest)| number(rest, &[":"])),
            _ => None,
        };
        if let Some(next) = told {
            is_given_out_below(next);
            self.free_at.get_or_insert(next);
        }
    }

    fn end(&mut self, transaction: u32, description: &str) {
        let (what, rest) = description.split_once(' ').unwrap_or((description, ""));
        let (transaction, when) = match what {
            "COMMIT" => (transaction, rest),
            "COMMIT_PREPARED" => match rest.split_once(": ") {
                Some((number, when)) => (number.parse().unwrap_or_default(), when),
                None => return,
            },
            _ => return,
        };
        let when = when.split(';').next().unwrap_or_default().trim().to_owned();
        let parts =
            rest.split_once("; subxacts: ").map_or("", |(_, parts)| parts.split(';').next().unwrap_or_default());
        let parts = parts.split(' ').filter_map(|part| part.parse().ok()).collect();
        self.committed.insert(transaction, (when, parts));
    }

    /// Returns whether it reaches back to where none of the transactions that it lost had begun: what those wrote before the fork is lost with them.
    pub(super) fn is_whole(&self) -> bool {
        self.began_within(self)
    }

    /// Returns whether all transactions that it lost began after the beginning of `earlier`.
    pub(super) fn began_within(&self, earlier: &Self) -> bool {
        let parts = self.committed.iter().flat_map(|(whole, (_, parts))| parts.iter().chain([whole]));
        earlier.free_at.is_some_and(|free| parts.copied().all(|part| !is_older(part, free)))
    }

    /// Puts the log up to the fork before this one, which begins there.
    pub(super) fn put_before(&mut self, mut earlier: Self) {
        self.changes.splice(0..0, earlier.changes);
        self.sequences.append(&mut earlier.sequences);
        (self.next, self.free_at) = (earlier.next, earlier.free_at);
    }

    /// Returns the committed transactions: when each was, and with which parts.
    pub(super) fn committed(&self) -> &BTreeMap<u32, (String, Vec<u32>)> {
        &self.committed
    }

    /// Returns a number between the transactions from before the fork and those of the cluster since.
    pub(super) fn next(&self) -> Option<u32> {
        self.next
    }

    /// Returns the transaction that each part belongs to, itself included.
    pub(super) fn owners(&self) -> BTreeMap<u32, u32> {
        let parts = |(whole, (_, parts)): (&u32, &(String, Vec<u32>))| {
            let whole = *whole;
            parts.iter().map(move |part| (*part, whole)).chain([(whole, whole)]).collect::<Vec<_>>()
        };
        self.committed.iter().flat_map(parts).collect()
    }

    /// Returns the sequences that committed transactions have used.
    pub(super) fn sequences(&self) -> BTreeSet<Table> {
        let owners = self.owners();
        // one that was only asked for a value has no transaction
        let is_lost = |transaction: &u32| *transaction == 0 || owners.contains_key(transaction);
        self.sequences.iter().filter(|(transaction, _)| is_lost(transaction)).map(|(_, table)| *table).collect()
    }

    /// Returns what the committed transactions did to each table.
    pub(super) fn done(&self) -> BTreeMap<Table, Done> {
        let owners = self.owners();
        let mut done: BTreeMap<Table, Done> = BTreeMap::new();
        // versions that were made here, and so were never in the cluster
        let mut own: BTreeSet<(Table, Place)> = BTreeSet::new();
        // from the version in a row's place to the one that was there at the fork
        let mut origins: BTreeMap<(Table, Place), Place> = BTreeMap::new();
        let mut images: BTreeMap<(Table, u32), Image> = BTreeMap::new();
        for (transaction, table, change) in &self.changes {
            let table = *table;
            let (old, new, filled): (Option<Place>, Vec<Place>, Option<u32>) = match change {
                Change::Imaged(block, at) => {
                    images.insert((table, *block), Image { at: *at, newer: BTreeSet::new() });
                    continue;
                }
                Change::Inserted(new) => (None, vec![*new], None),
                Change::InsertedMany(block, numbers) if numbers.is_empty() => (None, Vec::new(), Some(*block)),
                Change::InsertedMany(block, numbers) => {
                    (None, numbers.iter().map(|one| (*block, *one)).collect(), None)
                }
                Change::Updated(old, new, _) => (Some(*old), vec![*new], None),
                Change::Deleted(old) => (Some(*old), Vec::new(), None),
            };
            // whoever wrote there since, an image may have another row under that number
            for (block, number) in &new {
                images.entry((table, *block)).and_modify(|image| image.newer.extend([*number]));
            }
            if let Some(block) = filled {
                images.remove(&(table, block));
            }
            let Some(owner) = owners.get(transaction).copied() else { continue };
            let of_table = done.entry(table).or_default();
            of_table.filled.extend(filled);
            of_table.written.extend(&new);
            own.extend(new.iter().map(|place| (table, *place)));
            let Some(old) = old else { continue };
            of_table.written.remove(&old);
            let origin = origins.remove(&(table, old)).or_else(|| (!own.contains(&(table, old))).then_some(old));
            let Some(origin) = origin else { continue };
            let by = new.first().copied();
            origins.extend(by.map(|by| ((table, by), origin)));
            let may_be_new = of_table.filled.contains(&origin.0);
            let image = images.get(&(table, origin.0)).filter(|image| !may_be_new && !image.newer.contains(&origin.1));
            let first =
                Gone { transaction: owner, by, may_be_new, has_other_key: false, image: image.map(|image| image.at) };
            let gone = of_table.removed.entry(origin).or_insert(first);
            (gone.transaction, gone.by) = (owner, by);
            gone.has_other_key |= matches!(change, Change::Updated(.., true));
        }
        done
    }
}

/// Returns which rows of which table a record changed.
fn change(description: &str, blocks: &[(Table, u32)]) -> Option<(Table, Change)> {
    let (table, block) = *blocks.first()?;
    // those that are about rows begin with what they do, and with more behind it where the block is new
    let what = description.split([' ', '+']).next()?;
    let change = match what {
        "INSERT" => Change::Inserted((block, number(description, &["off: ", "off "])?)),
        "MULTI_INSERT" => {
            if description.starts_with("MULTI_INSERT+INIT ") {
                // the first ones of a new block
                let count = number(description, &["ntuples: ", "+INIT "])?;
                return Some((table, Change::InsertedMany(block, (1..=count).collect())));
            }
            let numbers = description.split_once("offsets: [").and_then(|(_, rest)| rest.split_once(']'));
            let numbers = numbers.map_or("", |(numbers, _)| numbers).split(", ").filter_map(|one| one.parse().ok());
            Change::InsertedMany(block, numbers.collect())
        }
        "UPDATE" | "HOT_UPDATE" => {
            let old = number(description, &["old_off: ", "off "])?;
            let new = number(description, &["new_off: ", "new off "])?;
            // the second block is the old one, where that is another
            let old_block = blocks.get(1).map_or(block, |(_, block)| *block);
            Change::Updated((old_block, old), (block, new), description.contains("KEYS_UPDATED"))
        }
        "DELETE" => Change::Deleted((block, number(description, &["off: ", "off "])?)),
        _ => return None,
    };
    Some((table, change))
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: Table = Table { space: 1663, database: 5, file: 16384 };

    fn read(lines: &[&str], fork: &str) -> Log {
        let mut log = Log::default();
        for line in lines {
            log.read(line, fork.parse().unwrap());
        }
        log
    }

    /// The same work, as the programs of two releases print it.
    const OF_15: [&str; 8] = [
        "rmgr: Standby     len (rec/tot):     50/    50, tx:          0, lsn: 0/01000000, prev 0/00FFFF00, desc: RUNNING_XACTS nextXid 720 latestCompletedXid 719 oldestRunningXid 720",
        "rmgr: Heap        len (rec/tot):     54/  2778, tx:        725, lsn: 0/0152E4F0, prev 0/0152DFA0, desc: INSERT off 75 flags 0x00, blkref #0: rel 1663/5/16384 blk 1 FPW",
        "rmgr: Heap        len (rec/tot):     80/    80, tx:        726, lsn: 0/01532830, prev 0/015307F8, desc: UPDATE off 1 xmax 726 flags 0x00 ; new off 76 xmax 0, blkref #0: rel 1663/5/16384 blk 1, blkref #1: rel 1663/5/16384 blk 0",
        "rmgr: Heap        len (rec/tot):     70/    70, tx:        726, lsn: 0/01532920, prev 0/015328E8, desc: HOT_UPDATE off 76 xmax 726 flags 0x40 KEYS_UPDATED ; new off 77 xmax 0, blkref #0: rel 1663/5/16384 blk 1",
        "rmgr: Heap        len (rec/tot):     54/    54, tx:        728, lsn: 0/01532A08, prev 0/015329D0, desc: DELETE off 3 flags 0x00 KEYS_UPDATED , blkref #0: rel 1663/5/16384 blk 0",
        "rmgr: Transaction len (rec/tot):     50/    50, tx:        729, lsn: 0/01532C10, prev 0/01532BD0, desc: COMMIT 2026-12-23 04:34:54.957708 UTC; subxacts: 725 726; inval msgs: catcache 1",
        "rmgr: Transaction len (rec/tot):     42/    42, tx:          0, lsn: 0/01532E40, prev 0/01532D18, desc: COMMIT_PREPARED 728: 2026-12-23 04:34:55.164739 UTC",
        "rmgr: Heap        len (rec/tot):     54/    54, tx:        733, lsn: 0/01532C80, prev 0/01532C48, desc: DELETE off 4 flags 0x00 KEYS_UPDATED , blkref #0: rel 1663/5/16384 blk 0",
    ];
    const OF_17: [&str; 8] = [
        "rmgr: XLOG        len (rec/tot):    114/   114, tx:          0, lsn: 0/01000000, prev 0/01573DB0, desc: CHECKPOINT_ONLINE redo 0/1573F58; tli 1; prev tli 1; fpw true; wal_level replica; xid 0:720; oid 16398",
        "rmgr: Heap        len (rec/tot):     54/  2778, tx:        725, lsn: 0/0151FB48, prev 0/0152DFA0, desc: INSERT off: 75, flags: 0x00, blkref #0: rel 1663/5/16384 blk 1 FPW",
        "rmgr: Heap        len (rec/tot):     80/    80, tx:        726, lsn: 0/01532830, prev 0/015307F8, desc: UPDATE old_xmax: 726, old_off: 1, old_infobits: [], flags: 0x00, new_xmax: 0, new_off: 76, blkref #0: rel 1663/5/16384 blk 1, blkref #1: rel 1663/5/16384 blk 0",
        "rmgr: Heap        len (rec/tot):     70/    70, tx:        726, lsn: 0/01532920, prev 0/015328E8, desc: HOT_UPDATE old_xmax: 726, old_off: 76, old_infobits: [KEYS_UPDATED], flags: 0x40, new_xmax: 0, new_off: 77, blkref #0: rel 1663/5/16384 blk 1",
        "rmgr: Heap        len (rec/tot):     54/    54, tx:        728, lsn: 0/01532A08, prev 0/015329D0, desc: DELETE xmax: 728, off: 3, infobits: [KEYS_UPDATED], flags: 0x00, blkref #0: rel 1663/5/16384 blk 0",
        "rmgr: Transaction len (rec/tot):     50/    50, tx:        729, lsn: 0/01532C10, prev 0/01532BD0, desc: COMMIT 2026-12-23 04:34:54.957708 UTC; subxacts: 725 726",
        "rmgr: Transaction len (rec/tot):     42/    42, tx:          0, lsn: 0/01532E40, prev 0/01532D18, desc: COMMIT_PREPARED 728: 2026-12-23 04:34:55.164739 UTC",
        "rmgr: Heap2       len (rec/tot):     82/    82, tx:        749, lsn: 0/01532E70, prev 0/01532E40, desc: MULTI_INSERT ntuples: 2, flags: 0x02, offsets: [80, 81], blkref #0: rel 1663/5/16384 blk 1",
    ];

    #[test]
    fn rows_are_found_in_what_both_kinds_of_programs_print() {
        for lines in [OF_15, OF_17] {
            let log = read(&lines, "0/1100000");
            assert!(log.is_whole());
            assert_eq!(log.next(), Some(720));
            assert_eq!(log.committed()[&729], ("2026-12-23 04:34:54.957708 UTC".to_owned(), vec![725, 726]));
            let done = log.done();
            let gone = |transaction, by: Option<Place>| Gone {
                transaction,
                by,
                may_be_new: false,
                has_other_key: by.is_some(),
                image: None,
            };
            let removed = BTreeMap::from([((0, 1), gone(729, Some((1, 77)))), ((0, 3), gone(728, None))]);
            assert_eq!(
                done,
                BTreeMap::from([(T, Done { written: [(1, 75), (1, 77)].into(), filled: [].into(), removed })])
            );
        }
    }

    #[test]
    fn an_image_tells_of_a_row_only_if_nothing_was_written_in_its_place_since() {
        let imaged = OF_15[1].replace("725", "600").replace("blk 1", "blk 0");
        let image_of_deleted = |between: &str| {
            let written = OF_15[1].replace("725", "601").replace("off 75", between).replace("blk 1 FPW", "blk 0");
            let log = read(&[&imaged, &written, OF_15[4], OF_15[6]], "0/1532000");
            log.done()[&T].removed[&(0, 3)].image
        };
        assert_eq!(image_of_deleted("off 4"), "0/152E4F0".parse().ok());
        assert_eq!(image_of_deleted("off 3"), None);
    }

    #[test]
    fn rows_that_were_written_at_once_and_deleted_again_were_never_there() {
        let many = |what: &str| {
            let line = OF_17[7].split_once("desc: ").unwrap().0.to_owned();
            format!("{}desc: {what}, blkref #0: rel 1663/5/16384 blk 0", line.replace("749", "728"))
        };
        let removed = |what: &str| {
            let log = read(&[&many(what), OF_15[4], OF_15[6]], "0/1100000");
            log.done()[&T].removed.get(&(0, 3)).map(|gone| gone.may_be_new)
        };
        assert_eq!(removed("MULTI_INSERT ntuples: 2, flags: 0x02, offsets: [3, 4]"), None);
        assert_eq!(removed("MULTI_INSERT ntuples: 2, flags: 0x02, offsets: [4, 5]"), Some(false));
        assert_eq!(removed("MULTI_INSERT+INIT 3 tuples flags 0x02"), None);
        assert_eq!(removed("MULTI_INSERT 2 tuples flags 0x02"), Some(true));
    }

    #[test]
    fn what_began_before_the_log_that_is_there_is_known_to_be_missing() {
        // 725 had begun before the first word of which numbers are free
        let late = read(&[&OF_15[0].replace("720", "726"), OF_15[1], OF_15[5]], "0/1100000");
        assert!(!late.is_whole());
        assert!(!read(&OF_15[1..6], "0/1100000").is_whole());
        let before = read(&OF_15[..5], "0/1600000");
        assert!(before.committed().is_empty() && before.done().is_empty());
        assert_eq!(before.next(), Some(729));
    }

    #[test]
    fn numbers_of_transactions_begin_anew() {
        assert!(is_older(3, 4) && !is_older(4, 3) && is_older(u32::MAX, 5) && !is_older(5, u32::MAX));
    }

    /// Aim: whatever stands in the output, for names are users' own, nothing breaks.
    #[test]
    fn lines_that_are_cut_anywhere_are_passed_over() {
        let mut log = Log::default();
        for line in OF_15.iter().chain(&OF_17) {
            for end in 0..line.len() {
                log.read(&line[..end], Lsn(0));
                log.read(&line[end..], Lsn(0));
            }
        }
    }
}
