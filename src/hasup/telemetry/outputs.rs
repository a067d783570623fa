//! The further destinations of the log of `hasup agent`: a file with rotation, and syslog.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::sys::clock::wall_now;
use hasup_base::sys::optional;
use hasup_consul_config::LogFile;
use parking_lot::Mutex;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

const SYSLOG_SOCKET: &str = "/dev/log";

/// A log file that is renamed to `NAME-NANOSECONDS.EXTENSION` when it is too large or too old.
pub(super) struct RotatingFile {
    settings: LogFile,
    open: Mutex<Option<OpenFile>>,
}

struct OpenFile {
    file: File,
    /// The Unix time at which the file was created.
    created_at: Duration,
}

impl RotatingFile {
    pub(super) fn new(settings: LogFile) -> Self {
        let file = Self { settings, open: Mutex::default() };
        file.delete_old_files();
        file
    }

    /// Appends `line`. The file is opened again after any failure.
    pub(super) fn append(&self, line: &[u8]) -> io::Result<()> {
        let mut slot = self.open.lock();
        let mut open = slot.take().map_or_else(|| self.open_file(), Ok)?;
        let length = open.file.metadata()?.len();
        let is_due = self.settings.bytes_max.is_some_and(|most| length >= most)
            || wall_now().saturating_sub(open.created_at) >= self.settings.age_max;
        // If the file cannot be rotated, it grows instead.
        if is_due && length > 0 && self.rotate().is_ok() {
            open = OpenFile { created_at: wall_now(), ..self.open_file()? };
        }
        slot.insert(open).file.write_all(line).inspect_err(|_| *slot = None)
    }

    fn open_file(&self) -> io::Result<OpenFile> {
        let file = File::options().create(true).append(true).mode(0o640).open(&self.settings.path)?;
        let created = file.metadata()?.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        Ok(OpenFile { file, created_at: created.unwrap_or_else(wall_now) })
    }

    /// Returns the parts of a rotated file's name before and after its time.
    fn name_parts(&self) -> (String, String) {
        let path = &self.settings.path;
        let (stem, extension) = (path.file_stem().unwrap_or_default(), path.extension().unwrap_or("log".as_ref()));
        (format!("{}-", stem.display()), format!(".{}", extension.display()))
    }

    fn rotate(&self) -> io::Result<()> {
        let (path, (prefix, suffix)) = (&self.settings.path, self.name_parts());
        // Another program may have moved the file away.
        optional::found(fs::rename(path, path.with_file_name(format!("{prefix}{}{suffix}", wall_now().as_nanos()))))?;
        self.delete_old_files();
        Ok(())
    }

    /// Deletes the rotated files beyond the limit. Those that cannot be deleted are tried at the next rotation.
    fn delete_old_files(&self) {
        let Some(kept) = self.settings.rotated_files_max else { return };
        let (directory, (prefix, suffix)) = (self.settings.path.with_file_name("."), self.name_parts());
        let with_time = |entry: fs::DirEntry| -> Option<(u128, PathBuf)> {
            let name = entry.file_name().into_string().ok()?;
            let digits = name.strip_prefix(&prefix)?.strip_suffix(&suffix).filter(|digits| digits.len() >= 19)?;
            Some((digits.parse().ok()?, entry.path()))
        };
        let mut rotated: Vec<_> =
            fs::read_dir(directory).into_iter().flatten().flatten().filter_map(with_time).collect();
        rotated.sort();
        rotated.iter().rev().skip(kept).for_each(|(_, old)| drop(fs::remove_file(old)));
    }
}

impl Write for &RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.append(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for RotatingFile {
    type Writer = &'a Self;

    fn make_writer(&'a self) -> &'a Self {
        self
    }
}

/// The local syslog daemon. Lines are dropped while it is absent or does not read them.
pub(super) struct Syslog {
    socket: UnixDatagram,
    facility: u8,
}

impl Syslog {
    pub(super) fn new(facility: u8) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true).map(|()| Self { socket, facility })
    }

    /// Fails if no syslog daemon listens now.
    pub(super) fn probe() -> io::Result<()> {
        UnixDatagram::unbound()?.connect(SYSLOG_SOCKET)
    }
}

pub(super) struct SyslogLine<'a>(&'a Syslog, Level);

impl Write for SyslogLine<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let severity = match self.1 {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 5,
            Level::DEBUG => 6,
            Level::TRACE => 7,
        };
        let head = format!("<{}>consul[{}]: ", self.0.facility * 8 + severity, std::process::id());
        self.0.socket.send_to(&[head.as_bytes(), line.trim_ascii()].concat(), SYSLOG_SOCKET).map(|_| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = SyslogLine<'a>;

    fn make_writer(&'a self) -> SyslogLine<'a> {
        SyslogLine(self, Level::INFO)
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> SyslogLine<'a> {
        SyslogLine(self, *event.level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_the_newest_files_and_deletes_no_others() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("consul-1.log"), "other").unwrap();
        let (path, age_max) = (directory.path().join("consul.log"), Duration::from_secs(3600));
        let file = RotatingFile::new(LogFile { path, bytes_max: Some(2), age_max, rotated_files_max: Some(2) });
        "abcdefg".bytes().for_each(|line| file.append(&[line]).unwrap());
        let mut paths: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        assert_eq!(
            paths.iter().map(|path| fs::read_to_string(path).unwrap()).collect::<Vec<_>>(),
            ["other", "cd", "ef", "g"]
        );
    }
}
