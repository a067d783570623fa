//! Room on the disk. A copy stands beside the old data until it is whole; where there is no room for both, the old data become the
//! interrupted copy, and what of them the source has too is not sent again.

use std::fs;
use std::path::Path;

use super::listing::{CONTROL, copied};
use super::source::SourceFiles;
use super::{BaseBackup, Step, is_interruption, read_journal};
use crate::postgres::layout::{Layout, free_bytes, remove_dir, remove_file, sync_dir, taken_bytes};
use crate::postgres::{PgError, file_error, own_files};

/// What must be free in any case: for the log that arrives while copying, in bytes.
pub(super) const LOG_ROOM: u64 = 64 << 20;

/// Returns how much room a data directory takes without its log, of which a copy makes its own, and without hasup's folders in it.
fn data_bytes(data: &Path) -> u64 {
    let entries = fs::read_dir(data).into_iter().flatten().flatten();
    let counted = entries.filter(|entry| {
        let name = entry.file_name();
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        is_folder && name != "pg_wal" && !own_files::is_holder(&name.to_string_lossy())
    });
    counted.map(|entry| taken_bytes(&entry.path())).sum()
}

/// Refuses where `missing` bytes more of a copy do not fit: a disk that is filled up takes Raft's log with it.
pub(super) fn refuse_to_fill(layout: &Layout, missing: u64) -> Result<(), PgError> {
    let path = layout.new_holder().path().to_owned();
    let (free, needed) = (free_bytes(&path)?, missing + LOG_ROOM / 2);
    if needed <= free { Ok(()) } else { Err(PgError::NoSpace { path, free: free >> 20, needed: needed >> 20 }) }
}

impl BaseBackup {
    /// Returns how many bytes the source's files have, and whether they can be had one by one.
    async fn size_of_source(&self) -> Result<(u64, bool), PgError> {
        let files = SourceFiles::connect(self).await?.list().await?;
        let has_tablespaces = files.iter().any(|entry| entry.path.starts_with("pg_tblspc/"));
        let files = copied(files);
        Ok((files.iter().filter(|entry| !entry.is_dir).map(|entry| entry.size).sum(), !has_tablespaces))
    }

    /// Returns how many bytes this base backup has yet to write to the disk of the data directory.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn missing_bytes(&self, layout: &Layout) -> Result<u64, PgError> {
        if !matches!(read_journal(layout), None | Some(Step::Copying)) {
            return Ok(0);
        }
        let size = match self.size_of_source().await {
            Err(error) if !is_interruption(&error) => data_bytes(&layout.pgdata) / 10 * 11,
            asked => asked?.0,
        };
        Ok(size.saturating_sub(data_bytes(&layout.new_holder().data())))
    }

    /// Asks the source how large it is. Where that does not fit beside the old data, but with their room, one of the two is left as the copy that
    /// is to be completed: they, or what is there of it, whichever is larger. The old log stays until it is known what of it the copy
    /// lacks.
    ///
    /// # Errors
    /// The source does not answer, or does not fit at all: then both stay.
    pub(super) async fn make_room(&self, layout: &Layout) -> Result<(), PgError> {
        let holder = layout.new_holder();
        let (held, old) = (data_bytes(&holder.data()), data_bytes(&layout.pgdata));
        let (size, is_by_file) = match self.size_of_source().await {
            // Roles of an earlier version have no right to ask, until the next promotion: it will be about as large as what it replaces.
            Err(error) if !is_interruption(&error) => (old + old / 10, false),
            asked => asked?,
        };
        let (place, parent) = (layout.place(), holder.path().parent().unwrap_or(&layout.data_dir).to_owned());
        let (free, needed) = (free_bytes(&parent)?, size + LOG_ROOM);
        if needed <= free + held {
            return Ok(());
        }
        // else only a new copy helps, and there may be none
        let usable = if is_by_file { held + old } else { held };
        if needed > free + usable {
            return Err(PgError::NoSpace { path: parent, free: free >> 20, needed: (needed - usable) >> 20 });
        }
        tracing::warn!(
            "the disk has no space for a copy beside the old data, so the old data is replaced during the copy and not \
             at its end. Files that the source still has are not sent again"
        );
        // else they would go with what the source has not
        own_files::put_away(layout)?;
        own_files::settle_links(layout)?;
        if old > held {
            holder.remove()?;
            holder.make(layout)?;
            put_log_aside(layout)?;
            if parent == place {
                layout.make_dir(&holder.data())?;
                own_files::clear_out(layout, &holder.data())?;
            } else {
                fs::rename(&place, holder.data()).map_err(file_error("put aside", &place))?;
            }
            sync_dir(holder.path())?;
            sync_dir(&parent)?;
        } else {
            // first what takes the room: the rest needs some
            remove_dir(&place.join("base"))?;
            put_log_aside(layout)?;
            own_files::empty(&place)?;
        }
        Ok(())
    }
}

/// Moves the log of the old data to where it is looked at once the copy is in place. Repeatable. Without its control file nobody takes the
/// rest for a database.
fn put_log_aside(layout: &Layout) -> Result<(), PgError> {
    let (log, control) = (layout.wal_dir(), layout.pgdata.join(CONTROL));
    if log.symlink_metadata().is_ok() {
        let old = layout.old_holder();
        old.make(layout)?;
        let aside = old.free_name();
        layout.make_dir(&aside.join("global"))?;
        if control.exists() {
            // it tells when that log was written last
            fs::hard_link(&control, aside.join(CONTROL)).map_err(file_error("put aside", &control))?;
        }
        if let Err(error) = fs::rename(&log, aside.join("pg_wal")) {
            remove_dir(&aside)?;
            return Err(file_error("put aside", &log)(error));
        }
        sync_dir(&aside)?;
        sync_dir(old.path())?;
        sync_dir(&layout.pgdata)?;
    }
    remove_file(&control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_no_part_of_what_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(data_bytes(&folder.path().join("absent")), 0);
        for (name, mib) in [("base", 3), ("pg_wal", 9)] {
            fs::create_dir_all(folder.path().join(name)).unwrap();
            fs::write(folder.path().join(name).join("file"), vec![1; mib << 20]).unwrap();
        }
        assert_eq!(data_bytes(folder.path()) >> 20, 3);
    }

    #[test]
    fn the_old_log_is_put_aside_once_however_often_that_is_begun() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::new(folder.path());
        layout.prepare().unwrap();
        for name in ["global", "pg_wal"] {
            fs::create_dir_all(layout.pgdata.join(name)).unwrap();
        }
        fs::write(layout.pgdata.join(CONTROL), "x").unwrap();
        // killed before the log was moved
        layout.old_holder().make(&layout).unwrap();
        fs::create_dir_all(layout.old_holder().data().join("global")).unwrap();
        for _ in 0..2 {
            put_log_aside(&layout).unwrap();
            assert!(!layout.wal_dir().exists() && !layout.pgdata.join(CONTROL).exists());
        }
        let aside = layout.old_holder().path().join("data-1");
        assert!(aside.join("pg_wal").is_dir() && aside.join(CONTROL).is_file());
        assert_eq!(layout.old_holder().contents().len(), 2);
    }
}
