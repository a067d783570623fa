//! Names the rows that lost transactions have deleted or replaced: by the log's images of their pages, else in the cluster's database.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::log::{Done, Place, Table};
use super::page::{self, Kind, Stored};
use super::read::{AS_TEXT, AT_ONCE, WHAT, at_places, condition, place_of, until};
use super::{LostTable, kept, quoted};
use crate::postgres::control::Postgres;
use crate::postgres::log_end::Log;
use crate::postgres::{PgError, Session, file_error};
use crate::types::Lsn;

/// The columns of a table, as its pages have them.
#[derive(Debug)]
struct Columns {
    stored: Vec<Stored>,
    /// Those that name a row: their numbers from zero, their names and their types.
    naming: Vec<(usize, String, String)>,
}

impl Columns {
    async fn of(session: &mut Session, table: &LostTable, limit: Duration) -> Result<Self, PgError> {
        let sql = format!(
            "select quote_ident(a.attname), format_type(a.atttypid, a.atttypmod), a.attlen, a.attalign, a.atthasmissing,
                case when b.typtype = 'e' then 'enum' when b.typtype = 'b' then b.typname::text end
             from pg_attribute a left join pg_type t on t.oid = a.atttypid
             left join pg_type b on b.oid = coalesce(nullif(t.typbasetype, 0), t.oid)
             where a.attrelid = to_regclass({}) and a.attnum > 0 order by a.attnum",
            quoted(&table.name)
        );
        let naming = if table.key.is_empty() { &table.columns } else { &table.key };
        let mut columns = Self { stored: Vec::new(), naming: Vec::new() };
        for (index, row) in session.query(WHAT, &sql, limit).await?.into_iter().enumerate() {
            let mut row = row.into_iter().map(Option::unwrap_or_default);
            let [name, of_type, length, align, has_default, kind] = [(); 6].map(|()| row.next().unwrap_or_default());
            let align = ["c", "s", "i", "d"].iter().position(|one| *one == align).map_or(1, |power| 1 << power);
            let (length, kind) = (length.parse().ok(), Kind::named(&kind));
            columns.stored.push(Stored { length, align, kind, has_default: has_default == "t" });
            if naming.contains(&name) {
                columns.naming.push((index, name, of_type));
            }
        }
        Ok(columns)
    }

    /// Returns what names row `number` of this page, as a row of a list of values.
    fn values(&self, page: &[u8], number: u32) -> Option<String> {
        let row = page::row(page, number, &self.stored)?;
        let typed =
            |(index, _, of_type): &(usize, String, String)| Some(format!("({})::{of_type}", row[*index].as_ref()?));
        Some(format!("({})", self.naming.iter().map(typed).collect::<Option<Vec<_>>>()?.join(", ")))
    }
}

impl Postgres {
    /// Names the rows that were removed from `found`, as far as the log has images of their pages. It is still this node's own log.
    pub(super) async fn name_by_images(
        &self,
        session: &mut Session,
        table: Table,
        done: &Done,
        owners: &BTreeMap<u32, u32>,
        found: &mut LostTable,
        deadline: Instant,
    ) -> Result<(), PgError> {
        // in the order of the log, so that each of its files is read once
        let mut wanted: BTreeMap<(Lsn, u32), Vec<u32>> = BTreeMap::new();
        for ((block, number), image) in done.removed.iter().filter_map(|(place, gone)| Some((*place, gone.image?))) {
            wanted.entry((image, block)).or_default().push(number);
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let columns = Columns::of(session, found, until(deadline)).await?;
        let names: Vec<&str> = columns.naming.iter().map(|(_, name, _)| name.as_str()).collect();
        let names = names.join(", ");
        let (segment_bytes, major) = (self.control_data().await?.wal_segment_bytes, self.programs().major);
        let read = self.beside(move |layout| {
            let (wal_dir, mut rows) = (layout.wal_dir(), Vec::new());
            let mut log = Log::of(&wal_dir, segment_bytes)?;
            for ((at, block), numbers) in wanted {
                let record = log.record(at).map_err(file_error("read the log in", &wal_dir))?;
                let Some(page) = record.and_then(|record| page::image(&record, table, block, major)) else { continue };
                for number in numbers {
                    let Some(maker) = page::maker(&page, number) else { continue };
                    rows.push(((block, number), maker, columns.values(&page, number)));
                }
            }
            Ok(rows)
        });
        // where a table was written anew as a whole, the log has no other word of what lost transactions had made in it
        let (own, former): (Vec<_>, Vec<_>) =
            read.await?.into_iter().partition(|(_, maker, _)| owners.contains_key(maker));
        let own: BTreeSet<Place> = own.into_iter().map(|(place, ..)| place).collect();
        found.removed.retain(|row| !own.contains(&row.place));
        let former: Vec<(Place, String)> =
            former.into_iter().filter_map(|(place, _, values)| Some((place, values?))).collect();
        for part in former.chunks(AT_ONCE) {
            let list: Vec<&str> = part.iter().map(|(_, values)| values.as_str()).collect();
            let sql = format!("select {} from (values {}) as former ({names})", condition(found), list.join(", "));
            for ((place, _), key) in part.iter().zip(session.query(WHAT, &sql, until(deadline)).await?) {
                found.name_row(*place, key.into_iter().next().flatten());
            }
        }
        Ok(())
    }

    /// Looks up the rows that lost transactions have replaced or deleted, where that is still to be done. This server has the cluster's database.
    ///
    /// # Errors
    /// The server does not answer, or a file does not take it.
    pub async fn complete_rows(&self, limit: Duration) -> Result<(), PgError> {
        let mut failed = None;
        let all = self.beside(kept::list).await?.into_iter();
        for id in all.filter(|aside| aside.rows.as_ref().is_some_and(|rows| !rows.is_complete)).map(|aside| aside.id) {
            let read = self.beside(move |layout| Ok(kept::rows(layout, &id).map(|lost| (id, lost))));
            let Some((id, mut lost)) = read.await? else { continue };
            let deadline = Instant::now() + limit;
            lost.is_complete = true;
            for table in lost.tables.iter_mut().filter(|table| table.removed.iter().any(|row| row.key.is_none())) {
                match self.look_up(table, lost.next, deadline).await {
                    Ok(()) => {}
                    Err(error) if error.is_of_what_is_gone() => {
                        tracing::debug!(%error, database = table.database, "no rows are looked up there");
                    }
                    Err(error) => (lost.is_complete, failed) = (false, Some(error)),
                }
            }
            if lost.is_complete {
                self.beside(move |layout| kept::save(layout, &id, &lost)).await?;
            }
        }
        failed.map_or(Ok(()), Err)
    }

    /// Finds the rows of before in the cluster's database, where they have not changed since.
    async fn look_up(&self, table: &mut LostTable, next: u32, deadline: Instant) -> Result<(), PgError> {
        let mut session = self.session_in(&table.database, until(deadline)).await?;
        session.query(WHAT, AS_TEXT, until(deadline)).await?;
        let file = format!("select pg_relation_filenode(to_regclass({}))", quoted(&table.name));
        let file = session.query(WHAT, &file, until(deadline)).await?.into_iter().flatten().next().flatten();
        if file != Some(table.file.to_string()) {
            // written anew as a whole: nothing is where it was
            return Ok(());
        }
        let places: Vec<Place> = table.removed.iter().filter(|row| row.key.is_none()).map(|row| row.place).collect();
        for places in places.chunks(AT_ONCE) {
            // what has another number than before the fork is another row in the same place
            let sql = format!(
                "select ctid, {} from only {} where {} and (xmin::text::bigint - {next} + 4294967296) % 4294967296 >= 2147483648",
                condition(table),
                table.name,
                at_places(places)
            );
            for row in session.query(WHAT, &sql, until(deadline)).await? {
                if let [Some(place), key] = row.as_slice() {
                    table.name_row(place_of(place).unwrap_or_default(), key.clone());
                }
            }
        }
        table.removed.retain(|row| row.key.is_some() || !row.may_be_new);
        Ok(())
    }
}

impl LostTable {
    /// Notes what names the row that was removed at `place`. Those rows are in the order of their places.
    fn name_row(&mut self, place: Place, key: Option<String>) {
        if let Ok(at) = self.removed.binary_search_by_key(&place, |row| row.place) {
            self.removed[at].key = key;
        }
    }
}
