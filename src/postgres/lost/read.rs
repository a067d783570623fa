//! Reads what lost transactions wrote, from the log and from the server that still has them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::log::{Done, Gone, Log, Place, Table};
use super::{Lost, LostSequence, LostTable, Removed, Written, kept, quoted};
use crate::postgres::control::Postgres;
use crate::postgres::history::TimelineHistory;
use crate::postgres::layout::Layout;
use crate::postgres::salvage::segments;
use crate::postgres::{PgError, Session, file_error};
use crate::sys::exec::{ExecError, Tool};
use crate::types::{Lsn, Timeline, WalPosition};

/// More log than that is kept and not read: nothing of it may hold the node up for long.
const LOG_BYTES_MAX: u64 = 2 << 30;
/// How much is kept of rows; what is beyond is counted. All of them are in memory while they are shown, and in one answer.
const ROOM: Room = Room { rows: 1_000_000, bytes: 128 << 20 };
/// How many files of the log from before the fork are read, until the beginnings of all lost transactions are found.
const FILES_BEFORE: [u64; 4] = [1, 4, 16, 64];
/// The numbers of things that come with PostgreSQL are below this one.
const FIRST_OF_USERS: u32 = 16384;
/// How many rows are asked for in one statement.
pub(super) const AT_ONCE: usize = 1000;

pub(super) const WHAT: &str = "read the rows that the cluster lacks";
/// Has values look so that every server reads them as they were.
pub(super) const AS_TEXT: &str = "set datestyle = iso; set intervalstyle = postgres; set extra_float_digits = 3; set bytea_output = hex; set timezone = utc";

/// How much more is kept of rows.
#[derive(Debug, Clone, Copy)]
struct Room {
    rows: usize,
    bytes: usize,
}

impl Room {
    fn take(&mut self, bytes: usize) -> bool {
        let left = self.rows.checked_sub(1).zip(self.bytes.checked_sub(bytes));
        left.map(|left| (self.rows, self.bytes) = left).is_some()
    }
}

/// Returns the SQL that gives a condition for one row: its key or, without one, all that it holds.
pub(super) fn condition(table: &LostTable) -> String {
    let of_key =
        table.key.iter().map(|column| format!("{} || quote_nullable({column})", quoted(&format!("{column} = "))));
    let parts: Vec<String> = of_key.collect();
    if !parts.is_empty() {
        return format!("concat_ws(' and ', {})", parts.join(", "));
    }
    let all = table.columns.iter().map(|column| {
        format!("{} || quote_nullable({column}::text)", quoted(&format!("{column}::text is not distinct from ")))
    });
    let all: Vec<String> = all.collect();
    let begin = quoted(&format!("ctid = (select ctid from only {} where ", table.name));
    format!("{begin} || concat_ws(' and ', {}) || ' limit 1)'", all.join(", "))
}

fn values(table: &LostTable) -> String {
    let columns = table.columns.iter().map(|column| format!("quote_nullable({column})"));
    format!("array_to_string(array[{}], ', ')", columns.collect::<Vec<_>>().join(", "))
}

pub(super) fn place_of(text: &str) -> Option<Place> {
    let (block, number) = text.trim_matches(['(', ')']).split_once(',')?;
    Some((block.parse().ok()?, number.parse().ok()?))
}

/// Returns the blocks as stretches, each from its first to behind its last.
fn stretches(blocks: impl Iterator<Item = u32>) -> Vec<(u32, u32)> {
    let mut found: Vec<(u32, u32)> = Vec::new();
    for block in blocks {
        match found.last_mut() {
            Some((_, end)) if *end == block => *end += 1,
            _ => found.push((block, block + 1)),
        }
    }
    found
}

/// Returns the condition for the rows at these places.
pub(super) fn at_places(places: &[Place]) -> String {
    let places: Vec<String> = places.iter().map(|(block, number)| format!("\"({block},{number})\"")).collect();
    format!("ctid = any ('{{{}}}'::tid[])", places.join(","))
}

/// Returns what is left until `deadline`, and at least a moment: no time at all is no limit for PostgreSQL.
pub(super) fn until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(100))
}

impl Postgres {
    /// Reads what this server has committed since `fork`, where its log parts from the cluster's, up to its end at `own`, and puts it aside under
    /// `label`. It runs read-only. Returns nothing where there is nothing.
    ///
    /// # Errors
    /// The log or the server does not say, or not within `limit`. The log is put aside all the same.
    pub async fn put_rows_aside(
        &self,
        fork: Lsn,
        own: WalPosition,
        label: &str,
        limit: Duration,
    ) -> Result<Option<kept::Summary>, PgError> {
        if own.lsn <= fork {
            return Ok(None);
        }
        let deadline = Instant::now() + limit;
        let (log, is_from_fork) = self.read_log(fork, own, deadline).await?;
        let mut lost = Lost {
            from: fork,
            to: own.lsn,
            timeline: own.timeline,
            transactions: log.committed().iter().map(|(number, (at, _))| (*number, at.clone())).collect(),
            next: log.next().unwrap_or_default(),
            ..Lost::default()
        };
        if !is_from_fork {
            lost.besides
                .push("the first of what was committed there alone: PostgreSQL had not kept that log".to_owned());
        } else if !log.is_whole() && !lost.transactions.is_empty() {
            lost.besides.push(
                "rows that long transactions may have written before the cluster went on without this node".to_owned(),
            );
        }
        let was = if is_from_fork { lost.besides.len() } else { 0 };
        self.read_rows(&log, is_from_fork, &mut lost, deadline).await?;
        let writers: BTreeSet<u32> = lost.tables.iter().flat_map(LostTable::transactions).collect();
        if !writers.is_empty() {
            lost.transactions.retain(|number, _| writers.contains(number));
        }
        if lost.tables.is_empty() && lost.besides.len() == was {
            return Ok(None);
        }
        lost.is_complete = lost.tables.iter().flat_map(|table| &table.removed).all(|row| row.key.is_some());
        lost.incomplete = lost.all_besides().collect();
        let label = label.to_owned();
        self.beside(move |layout| kept::save(layout, &label, &lost).map(|()| Some(lost.summary()))).await
    }

    /// Does work with what is put aside, on a thread for that: much of it takes seconds.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn beside<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Layout) -> Result<T, PgError> + Send + 'static,
    ) -> Result<T, PgError> {
        let layout = self.layout().clone();
        let done = tokio::task::spawn_blocking(move || work(&layout)).await;
        done.unwrap_or_else(|error| Err(file_error("work in", &self.layout().salvage_dir())(error.into())))
    }

    /// Returns the log, and whether its files reach back to the fork.
    async fn read_log(&self, fork: Lsn, own: WalPosition, deadline: Instant) -> Result<(Log, bool), PgError> {
        if own.lsn.0 - fork.0 > LOG_BYTES_MAX {
            return Err(PgError::Refused(format!(
                "{} MiB of log are more than is read for rows",
                (own.lsn.0 - fork.0) >> 20
            )));
        }
        let history = self.history(own.timeline)?;
        let ancestors = history.map(|history: TimelineHistory| history.ancestors).unwrap_or_default();
        let files = segments(&self.layout().wal_dir())?;
        let size = files.first().map_or(1, |file| file.end().0 - file.begin().0);
        // each timeline's part, the oldest first, as far back as its files go without a gap
        let (mut parts, mut begin, mut is_from_fork) = (Vec::new(), Lsn(0), true);
        for (timeline, end) in ancestors.iter().copied().chain([(own.timeline, own.lsn)]) {
            let mut first = end;
            for file in files.iter().rev().filter(|file| file.timeline == timeline && file.begin() < end) {
                if file.end() < first {
                    break;
                }
                first = file.begin();
            }
            if fork < end {
                is_from_fork &= first <= begin.max(fork);
                parts.push((timeline, first.max(begin), end));
            }
            begin = end;
        }
        let mut log = Log::default();
        for (timeline, first, end) in parts.iter().copied().filter(|(_, first, end)| first < end) {
            self.dump(&mut log, timeline, first.max(fork), end, fork, deadline).await?;
        }
        let mut earlier = Log::default();
        if let Some((timeline, first, _)) = parts.first().copied().filter(|(_, first, _)| *first < fork) {
            for files in FILES_BEFORE {
                let from = Lsn((fork.0 / size).saturating_sub(files) * size).max(first);
                earlier = Log::default();
                self.dump(&mut earlier, timeline, from, fork, fork, deadline).await?;
                if from == first || log.committed().is_empty() || log.began_within(&earlier) {
                    break;
                }
            }
        }
        log.put_before(earlier);
        Ok((log, is_from_fork))
    }

    async fn dump(
        &self,
        log: &mut Log,
        timeline: Timeline,
        from: Lsn,
        to: Lsn,
        fork: Lsn,
        deadline: Instant,
    ) -> Result<(), PgError> {
        let words = [
            "--path".to_owned(),
            self.layout().wal_dir().to_string_lossy().into_owned(),
            format!("--timeline={timeline}"),
            format!("--start={from}"),
            format!("--end={to}"),
        ];
        let mut tool =
            Tool::new(self.programs().path("pg_waldump"), words, deadline.saturating_duration_since(Instant::now()));
        tool.run_as = self.layout().owner;
        let mut has_read = false;
        let ended = tool.read(|line| {
            has_read = true;
            log.read(line, fork);
        });
        match ended.await {
            // the last record of a log may be cut off, and what is there from before the fork may be less than one
            Err(ExecError::Failed { .. }) if has_read || to == fork => Ok(()),
            other => other.map(drop).map_err(PgError::from),
        }
    }

    async fn read_rows(
        &self,
        log: &Log,
        is_from_fork: bool,
        lost: &mut Lost,
        deadline: Instant,
    ) -> Result<(), PgError> {
        let (done, sequences) = (log.done(), log.sequences());
        // what all databases share has none
        let numbers = done.keys().chain(&sequences).map(|table| table.database).filter(|database| *database > 0);
        let numbers: BTreeSet<u32> = numbers.collect();
        let owners = log.owners();
        let list = owners.keys().map(u32::to_string).collect::<Vec<_>>().join(",");
        let mut room = ROOM;
        for number in numbers {
            let left = || until(deadline);
            let name = format!("select datname from pg_database where oid = {number}");
            let Ok(database) = self.new_session(left()).await?.value(WHAT, &name, left()).await else { continue };
            let mut session = self.session_in(&database, left()).await?;
            session.query(WHAT, AS_TEXT, left()).await?;
            let of_here = done.iter().filter(|(table, _)| table.database == number);
            if of_here.clone().any(|(table, _)| table.file < FIRST_OF_USERS) {
                let sql = format!(
                    "select format('%I.%I', n.nspname, c.relname) from pg_class c join pg_namespace n on n.oid = c.relnamespace \
                     where c.xmin = any ('{{{list}}}'::xid[]) and c.relkind in ('r', 'p', 'v', 'm', 'f', 'S') \
                     and n.nspname not in ('pg_catalog', 'pg_toast', 'information_schema') order by 1"
                );
                let made = session.query(WHAT, &sql, left()).await?;
                let made = made.into_iter().flatten().flatten();
                lost.besides.extend(made.map(|name| {
                    format!("{name} in the database {database} was made, emptied or changed in its definition")
                }));
                let objects =
                    format!("select count(*) from pg_largeobject_metadata where xmin = any ('{{{list}}}'::xid[])");
                let objects = session.value(WHAT, &objects, left()).await?;
                if objects != "0" {
                    lost.besides.push(format!("{objects} large objects in the database {database}"));
                }
            }
            for table in sequences.iter().filter(|table| table.database == number) {
                let sql = format!(
                    "select format('%I.%I', n.nspname, c.relname) from pg_class c join pg_namespace n on n.oid = c.relnamespace
                     join pg_sequence s on s.seqrelid = c.oid where s.seqincrement > 0 and c.oid = pg_filenode_relation({}, {})",
                    table.space, table.file
                );
                let Ok(name) = session.value(WHAT, &sql, left()).await else { continue };
                let value = session.value(WHAT, &format!("select last_value from {name}"), left()).await?;
                let value = value.parse().unwrap_or_default();
                lost.sequences.push(LostSequence { database: database.clone(), name, value });
            }
            for (table, done) in of_here.filter(|(table, _)| table.file >= FIRST_OF_USERS) {
                let Some(mut found) = describe(&mut session, &database, table, left()).await? else { continue };
                read_table(&mut session, &mut found, done, &owners, &mut room, deadline).await?;
                if !is_from_fork {
                    // they may have been made in the log that is missing, under keys that the cluster has given to other rows
                    found.removed.iter_mut().for_each(|row| row.may_be_new = true);
                } else if let Err(error) =
                    self.name_by_images(&mut session, *table, done, &owners, &mut found, deadline).await
                {
                    tracing::debug!(%error, table = found.name, "its former rows are looked up in the cluster's database");
                }
                if !found.written.is_empty() || !found.removed.is_empty() || found.left_out > 0 {
                    lost.tables.push(found);
                }
            }
        }
        Ok(())
    }
}

/// Returns what a table is called and how its rows are named; none where it is none of users.
async fn describe(
    session: &mut Session,
    database: &str,
    table: &Table,
    limit: Duration,
) -> Result<Option<LostTable>, PgError> {
    let sql = format!(
        "select format('%I.%I', n.nspname, c.relname),
            (select json_agg(quote_ident(attname) order by attnum) from pg_attribute
             where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = ''),
            (select json_agg(quote_ident(a.attname) order by a.attnum) from pg_attribute a,
                (select i.indkey, i.indnkeyatts from pg_index i where i.indrelid = c.oid and i.indisunique and i.indimmediate and i.indisvalid
                    and i.indpred is null and i.indexprs is null and not exists (
                        select from generate_series(0, i.indnkeyatts - 1) at join pg_attribute b on b.attrelid = c.oid
                            and b.attnum = i.indkey[at] where not b.attnotnull)
                 order by i.indisprimary desc, i.indexrelid limit 1) i
             where a.attrelid = c.oid and a.attnum in (select i.indkey[at] from generate_series(0, i.indnkeyatts - 1) at))
         from pg_class c join pg_namespace n on n.oid = c.relnamespace
         where c.oid = pg_filenode_relation({}, {}) and c.relkind = 'r' and n.nspname not in ('pg_catalog', 'pg_toast', 'information_schema')",
        table.space, table.file
    );
    let Some(row) = session.query(WHAT, &sql, limit).await?.into_iter().next() else { return Ok(None) };
    let mut row = row.into_iter().map(Option::unwrap_or_default);
    let mut next = || row.next().unwrap_or_default();
    let found = LostTable {
        database: database.to_owned(),
        name: next(),
        columns: serde_json::from_str(&next()).unwrap_or_default(),
        key: serde_json::from_str(&next()).unwrap_or_default(),
        file: table.file,
        ..LostTable::default()
    };
    Ok(Some(found).filter(|found| !found.columns.is_empty()))
}

async fn read_table(
    session: &mut Session,
    table: &mut LostTable,
    done: &Done,
    owners: &BTreeMap<u32, u32>,
    room: &mut Room,
    deadline: Instant,
) -> Result<(), PgError> {
    let places: Vec<Place> = done.written.iter().copied().filter(|(block, _)| !done.filled.contains(block)).collect();
    let blocks = stretches(done.filled.iter().copied()).into_iter();
    let blocks = blocks.map(|(from, to)| format!("ctid >= '({from},0)' and ctid < '({to},0)'"));
    let parts: Vec<String> = places.chunks(AT_ONCE).map(at_places).chain(blocks).collect();
    let (values, condition) = (values(table), condition(table));
    for part in parts {
        // what is only counted is not read
        let columns = if table.left_out > 0 { "'', ''".to_owned() } else { format!("{values}, {condition}") };
        let sql = format!("select ctid, xmin, {columns} from only {} where {part} order by ctid", table.name);
        for row in session.query(WHAT, &sql, until(deadline)).await? {
            let [Some(place), Some(number), Some(values), Some(key)] = row.as_slice() else { continue };
            let Some(transaction) = number.parse().ok().and_then(|number| owners.get(&number)) else { continue };
            if table.left_out > 0 || !room.take(values.len() + key.len()) {
                table.left_out += 1;
                continue;
            }
            table.written.push(Written {
                transaction: *transaction,
                values: values.clone(),
                key: key.clone(),
                place: place_of(place).unwrap_or_default(),
            });
        }
    }
    table.removed.extend(done.removed.iter().map(|(place, gone)| {
        let Gone { transaction, by, may_be_new, has_other_key, .. } = *gone;
        Removed { transaction, key: None, is_replaced: by.is_some(), place: *place, by, may_be_new, has_other_key }
    }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_in_a_row_are_read_at_once() {
        assert_eq!(stretches([1, 2, 3, 7, 9, 10].into_iter()), [(1, 4), (7, 8), (9, 11)]);
        assert_eq!(place_of("(3,14)"), Some((3, 14)));
    }
}
