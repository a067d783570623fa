//! What this node has committed and the cluster went on without, as rows, before its database is rewound or copied over.
//!
//! The log tells which places of which tables the lost transactions wrote ([`log`]). What they wrote is read there, while PostgreSQL still runs
//! read-only at the end of its own log ([`read`]). What they deleted or replaced is no more to be seen, and is looked for in two places ([`former`]): in
//! the image that the log has of its page ([`page`]); else at the same place in the cluster's database, which had the same beginning, once this node
//! follows again.
//!
//! Logical decoding would tell the same, but only of a server that had `wal_level = logical` and slots before the first lost row. This way needs no
//! setting, slot or change of a table, so it serves after every failover, and nothing of it stays in the database of a minority that wins.
//!
//! The log itself is put aside besides, for what is more than rows: see [`salvage`](super::salvage). [`kept`] has the folders.

mod former;
pub mod kept;
mod log;
mod page;
mod read;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::kept::{Counted, Summary};
use self::log::Place;
use self::read::AS_TEXT;
use crate::types::{Lsn, Timeline, WalPosition};

/// Has a superuser's session read the script as it was written, and run no function of the database's users in place of PostgreSQL's.
const AS_WRITTEN: &str =
    "set search_path = pg_catalog, pg_temp; set client_encoding = 'UTF8'; set standard_conforming_strings = on";

/// Fails where a constraint of one of `TABLES` does not hold that PostgreSQL checks by triggers: foreign keys, and keys that may be deferred. The
/// cluster may have deleted what the rows refer to, refer to what they delete, or have given their keys to others.
const CHECK_CONSTRAINTS: &str = "declare k record; broken bigint; begin
for k in with own as (select t from unnest(array[TABLES]::regclass[]) t), touched as (select t from own union select pg_partition_ancestors(t) from own)
    select conname, contype, conrelid::regclass as child, confrelid::regclass as parent,
        case when (select relkind from pg_class where oid = conrelid) = 'r' then 'only' end as only_child,
        case when (select relkind from pg_class where oid = confrelid) = 'r' then 'only' end as only_parent,
        string_agg(format('c.%I', c.attname), ', ') as key, string_agg(format('c.%I is not null', c.attname), ' and ') as has_key,
        string_agg('p.' || quote_ident(p.attname) || ' operator(' || o.oprnamespace::regnamespace || '.' || o.oprname || ') c.' || quote_ident(c.attname), ' and ') as meets
    from pg_constraint cross join unnest(conkey, confkey, conpfeqop) as pair (of_child, of_parent, equal)
    join pg_attribute c on (c.attrelid, c.attnum) = (conrelid, of_child)
    left join pg_attribute p on (p.attrelid, p.attnum) = (confrelid, of_parent) left join pg_operator o on o.oid = equal
    where (contype = 'f' or contype in ('p', 'u') and condeferrable) and convalidated and conparentid = 0
        and (conrelid in (table touched) or confrelid in (table touched))
    group by conname, contype, conrelid, confrelid
loop
    if k.contype = 'f' then
        execute format('select count(*) from %s %s c where %s and not exists (select from %s %s p where %s)',
            k.only_child, k.child, k.has_key, k.only_parent, k.parent, k.meets) into broken;
    else
        execute format('select count(*) from (select from %s %s c where %s group by %s having count(*) > 1) twice',
            k.only_child, k.child, k.has_key, k.key) into broken;
    end if;
    if broken > 0 then
        raise integrity_constraint_violation using hint = 'Nothing was written. Change the statements that do not fit the cluster any more, and load the file again.',
            message = format('%s rows of %s %s (constraint %s)', broken, k.child,
                case k.contype when 'f' then format('would refer to no row of %s', k.parent) else 'would have a duplicate key' end, k.conname);
    end if;
end loop; end";

/// What was put aside of one stretch of the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lost {
    /// Where the node's log parted from the cluster's.
    pub from: Lsn,
    /// Where it ended.
    pub to: Lsn,
    /// The timeline that it ended on.
    pub timeline: Timeline,
    /// The lost transactions, by their numbers, with the time of their commit.
    pub transactions: BTreeMap<u32, String>,
    /// What they did to tables.
    pub tables: Vec<LostTable>,
    /// The sequences that gave out values, and the last ones.
    #[serde(default)]
    pub sequences: Vec<LostSequence>,
    /// Other things that they made or changed, in plain words: these are not in the rows.
    pub besides: Vec<String>,
    /// A number between the transactions from before and the cluster's since.
    next: u32,
    /// Whether the former versions of rows were looked up.
    pub is_complete: bool,
    /// One sentence for each reason why the extraction is not provably complete. Empty if it is proven complete.
    #[serde(default)]
    pub incomplete: Vec<String>,
}

/// How far a sequence was, whose values stand in the rows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LostSequence {
    /// The database.
    pub database: String,
    /// The sequence with its schema, as SQL has them.
    pub name: String,
    /// The last value that it gave out.
    pub value: i64,
}

/// What lost transactions did to a table.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LostTable {
    /// The database.
    pub database: String,
    /// The table with its schema, as SQL has them.
    pub name: String,
    /// Its columns, as SQL has them.
    pub columns: Vec<String>,
    /// The rows as they were in the end.
    pub written: Vec<Written>,
    /// The rows that were replaced or deleted.
    pub removed: Vec<Removed>,
    /// How many rows more were written, beyond what is kept.
    pub left_out: u64,
    file: u32,
    key: Vec<String>,
}

/// A row as it was in the end.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Written {
    /// The transaction.
    pub transaction: u32,
    /// Its values, as SQL has them.
    pub values: String,
    /// What names it, as a condition of SQL.
    pub key: String,
    place: Place,
}

/// A row that was there before.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Removed {
    /// The transaction.
    pub transaction: u32,
    /// What names it, as a condition of SQL; none where it has changed in the cluster as well.
    pub key: Option<String>,
    /// Whether another version took its place.
    pub is_replaced: bool,
    place: Place,
    by: Option<Place>,
    may_be_new: bool,
    #[serde(default)]
    has_other_key: bool,
}

/// Returns `text` as a string of SQL.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

impl LostTable {
    fn transactions(&self) -> impl Iterator<Item = u32> {
        self.written.iter().map(|row| row.transaction).chain(self.removed.iter().map(|row| row.transaction))
    }

    /// Returns each row that was written, and whether it took the place of one that was there before.
    pub fn written_rows(&self) -> impl Iterator<Item = (&Written, bool)> {
        let successors: BTreeSet<Place> = self.removed.iter().filter_map(|removed| removed.by).collect();
        self.written.iter().map(move |row| (row, successors.contains(&row.place)))
    }

    fn counted(&self) -> Counted {
        let changed = self.removed.iter().filter(|row| row.is_replaced).count() as u64;
        let written = self.written.len() as u64 + self.left_out;
        Counted {
            database: self.database.clone(),
            table: self.name.clone(),
            added: written.saturating_sub(changed),
            changed,
            deleted: self.removed.len() as u64 - changed,
        }
    }

    /// Returns whether the row in the place of this one has its key, so that it names both.
    fn keeps_key(&self, row: &Removed) -> bool {
        row.is_replaced && !self.key.is_empty() && !row.has_other_key && !row.may_be_new
    }

    /// Returns the conditions of the rows that have to go. One whose new values were left out stays.
    fn to_delete(&self) -> impl Iterator<Item = &str> {
        let written: BTreeMap<Place, &Written> = self.written.iter().map(|row| (row.place, row)).collect();
        self.removed.iter().filter_map(move |row| match row.by {
            None => row.key.as_deref(),
            Some(by) => {
                let new = written.get(&by)?;
                row.key.as_deref().or(Some(new.key.as_str()).filter(|_| self.keeps_key(row)))
            }
        })
    }

    /// Returns what is known of this table and not in the script, in plain words.
    fn besides(&self) -> impl Iterator<Item = String> {
        let is_unnamed = |row: &&Removed| row.key.is_none() && !self.keeps_key(row);
        let unnamed = self.removed.iter().filter(is_unnamed).count() as u64;
        let kinds = [
            (self.left_out, "written rows", "there were more than are kept"),
            (unnamed, "deleted or replaced rows", "they are not named yet, or have changed in the cluster, too"),
        ];
        let kinds = kinds.into_iter().filter(|(count, ..)| *count > 0);
        kinds.map(|(count, what, why)| {
            format!("{count} {what} of {} in the database {}: {why}", self.name, self.database)
        })
    }
}

impl Lost {
    /// Returns what a list shows of it.
    pub fn summary(&self) -> Summary {
        Summary {
            from: self.from,
            to: WalPosition { timeline: self.timeline, lsn: self.to },
            transactions: self.transactions.len(),
            first: self.transactions.values().min().cloned(),
            last: self.transactions.values().max().cloned(),
            tables: self.tables.iter().map(LostTable::counted).collect(),
            besides: self.all_besides().collect(),
            is_complete: self.is_complete,
            incomplete: self.incomplete.clone(),
        }
    }

    fn all_besides(&self) -> impl Iterator<Item = String> {
        self.besides.iter().cloned().chain(self.tables.iter().flat_map(LostTable::besides))
    }

    /// Returns statements that write the rows once more, for `psql`.
    pub fn script(&self, node: &str) -> String {
        let mut text = format!(
            "-- What {node} committed and the cluster went on without. `psql` loads it as a superuser, all of a database or nothing.\n\
             -- Rows that were changed or deleted in the cluster since get these values, too: read it first.\n\\set ON_ERROR_STOP on\n"
        );
        let mut line = |line: String| {
            text.push_str(&line);
            text.push('\n');
        };
        for what in self.all_besides() {
            line(format!("-- Not in here: {}", what.replace(['\n', '\r'], " ")));
        }
        let mut databases: Vec<&str> = self.tables.iter().map(|table| table.database.as_str()).collect();
        databases.dedup();
        for database in databases {
            if database.contains(['\n', '\r']) {
                // the rest of its name would be a command of psql
                line(format!("-- Not in here: the database {database:?}, as psql takes no line break in a name"));
                continue;
            }
            line(format!(
                "\\connect -reuse-previous=on \"dbname='{}'\"",
                database.replace('\\', "\\\\").replace('\'', "\\'").replace('"', "\"\"")
            ));
            line(format!("{AS_WRITTEN}; {AS_TEXT};"));
            line("begin;".to_owned());
            line("-- triggers had their say when the rows were written; constraints are checked at the end".to_owned());
            line("set local session_replication_role = replica;".to_owned());
            let tables: Vec<&LostTable> = self.tables.iter().filter(|table| table.database == database).collect();
            // what is gone makes room for others under the same key
            for table in &tables {
                for key in table.to_delete() {
                    line(format!("delete from only {} where {key};", table.name));
                }
            }
            for table in &tables {
                let columns = table.columns.join(", ");
                for row in &table.written {
                    line(format!(
                        "insert into {} ({columns}) overriding system value values ({});",
                        table.name, row.values
                    ));
                }
            }
            let names: Vec<String> = tables.iter().map(|table| quoted(&table.name)).collect();
            line(format!("do {};", quoted(&CHECK_CONSTRAINTS.replace("TABLES", &names.join(", ")))));
            for LostSequence { name, value, .. } in self.sequences.iter().filter(|one| one.database == database) {
                let farther = format!("greatest({value}, (select last_value from {name}))");
                line(format!("select setval({}, {farther}) \\g /dev/null", quoted(name)));
            }
            line("commit;".to_owned());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_of_a_database_becomes_a_command() {
        let table = LostTable { database: "a\n\\! touch x".to_owned(), left_out: 1, ..LostTable::default() };
        let script = Lost { tables: vec![table], ..Lost::default() }.script("n1");
        assert!(script.lines().all(|line| line.starts_with("--") || line.starts_with("\\set ")), "{script}");
    }

    #[test]
    fn a_script_makes_room_before_it_writes() {
        let row = |transaction, values: &str, key: &str, place| Written {
            transaction,
            values: values.to_owned(),
            key: key.to_owned(),
            place,
        };
        let gone = |key: Option<&str>, place, by: Option<Place>| Removed {
            transaction: 7,
            key: key.map(str::to_owned),
            is_replaced: by.is_some(),
            place,
            by,
            may_be_new: false,
            has_other_key: false,
        };
        let table = LostTable {
            database: "shop".to_owned(),
            name: "public.\"order\"".to_owned(),
            columns: vec!["id".to_owned(), "note".to_owned()],
            key: vec!["id".to_owned()],
            written: vec![row(7, "'1', 'it''s'", "id = '1'", (0, 9)), row(8, "'5', NULL", "id = '5'", (0, 8))],
            removed: vec![
                gone(Some("id = '2'"), (0, 1), None),
                gone(None, (0, 2), Some((0, 9))),
                gone(None, (0, 3), None),
                // its new values are not kept
                gone(Some("id = '4'"), (0, 4), Some((0, 10))),
            ],
            left_out: 1,
            file: 1,
        };
        let Counted { added, changed, deleted, .. } = table.counted();
        assert_eq!((added, changed, deleted), (1, 2, 2));
        let sequence = LostSequence { database: "shop".to_owned(), name: "public.s".to_owned(), value: 9 };
        let besides = vec!["a large object".to_owned()];
        let lost = Lost { tables: vec![table], sequences: vec![sequence], besides, ..Lost::default() };
        let script = lost.script("n1");
        let (before, check) = script.split_once("do 'declare").unwrap();
        let script = format!("{before}{}", check.split_once("end';\n").unwrap().1);
        let statements: Vec<&str> = script.lines().filter(|line| !line.starts_with("--")).collect();
        let expected = [
            "\\set ON_ERROR_STOP on",
            "\\connect -reuse-previous=on \"dbname='shop'\"",
            &format!("{AS_WRITTEN}; {AS_TEXT};"),
            "begin;",
            "set local session_replication_role = replica;",
            "delete from only public.\"order\" where id = '2';",
            "delete from only public.\"order\" where id = '1';",
            "insert into public.\"order\" (id, note) overriding system value values ('1', 'it''s');",
            "insert into public.\"order\" (id, note) overriding system value values ('5', NULL);",
            "select setval('public.s', greatest(9, (select last_value from public.s))) \\g /dev/null",
            "commit;",
        ];
        assert_eq!(statements, expected);
        for missing in ["a large object", "1 written rows of public", "1 deleted or replaced rows of public"] {
            assert!(script.contains(&format!("-- Not in here: {missing}")), "{script}");
        }
    }
}
