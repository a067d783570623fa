//! Runs `initdb` and `pg_upgrade`, and extracts the cause of a failure from the output, logs and reports.

use std::fs;
use std::path::{Path, PathBuf};

use hasup_postgres::{ControlData, PgError, PostgresPrograms, versions};

use crate::UpgradeError;
use crate::attempt::Attempt;
use crate::files::{self, Access};
use crate::inventory::Cluster;
use crate::processes::{PORT, Sandbox, lines_without_statements};

/// The directory in the new data directory into which `pg_upgrade` writes its dumps, logs and reports.
pub(crate) const OUTPUT_DIR: &str = "pg_upgrade_output.d";
/// The highest number of parallel jobs. Each holds a database's whole schema in memory.
const JOBS_MAX: usize = 8;
/// The number of lines of one report or log that a message shows.
const SHOWN_LINES: usize = 12;
/// Parts of the log lines that name the cause of a failure.
const ERROR_LABELS: [&str; 5] = ["ERROR:", "FATAL:", "PANIC:", "error:", "from TOC entry"];

/// Returns the number of parallel jobs for PostgreSQL's programs.
pub(crate) fn jobs() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().min(JOBS_MAX))
}

/// Creates an empty database in `pgdata` with the properties of `cluster`, whose control file is `control`.
pub(crate) async fn initdb(
    sandbox: &Sandbox,
    programs: &PostgresPrograms,
    pgdata: &Path,
    cluster: &Cluster,
    control: &ControlData,
    access: Access,
) -> Result<(), UpgradeError> {
    let template = cluster.pristine_template()?;
    let mut args = vec![
        format!("--username={}", cluster.install_user),
        format!("--wal-segsize={}", control.wal_segment_bytes >> 20),
        format!("--encoding={}", template.encoding),
        format!("--lc-collate={}", template.collate),
        format!("--lc-ctype={}", template.ctype),
    ];
    if let Some(locale) = &template.locale {
        let provider = if template.provider == 'i' { "icu" } else { "builtin" };
        args.extend([format!("--locale-provider={provider}"), format!("--{provider}-locale={locale}")]);
    }
    args.extend(template.icu_rules.iter().map(|rules| format!("--icu-rules={rules}")));

    if control.checksums {
        args.push("--data-checksums".to_owned());
    } else if versions::CHECKSUMS_BY_DEFAULT.contains(programs.major) {
        args.push("--no-data-checksums".to_owned());
    }
    if access == Access::Group {
        args.push("--allow-group-access".to_owned());
    }

    let initdb = sandbox.program(programs, "initdb").args(["--no-sync", "--no-instructions", "--auth=reject"]);
    initdb.args(args).option("--pgdata", pgdata).run().await.map(drop)
}

/// Converts the attempt's shadow into its new data directory. Returns the reports of the checks that only warn.
pub(crate) async fn run(
    sandbox: &Sandbox,
    attempt: &Attempt,
    old: &PostgresPrograms,
    new: &PostgresPrograms,
    install_user: &str,
) -> Result<Vec<String>, UpgradeError> {
    let program = sandbox
        .program(new, "pg_upgrade")
        .args(["--link", "--no-sync", "--retain"])
        .option("--jobs", jobs().to_string())
        .option("--username", install_user)
        .option("--socketdir", sandbox.endpoint().layout.socket_dir())
        .option("--old-port", PORT.to_string())
        .option("--new-port", PORT.to_string())
        .option("--old-bindir", &old.bin_dir)
        .option("--new-bindir", &new.bin_dir)
        .option("--old-datadir", attempt.shadow())
        .option("--new-datadir", attempt.new_data());
    let output = program.output().await?;

    let written = output_files(attempt)?;
    let with_extension =
        |wanted: &'static str| written.iter().filter(move |path| path.extension() == Some(wanted.as_ref()));
    let reports = with_extension("txt").filter_map(|path| excerpt(path, |_| true));
    if output.status.success() {
        return Ok(reports.collect());
    }

    let printed = [output.stdout, output.stderr].concat();
    let errors = with_extension("log")
        .filter_map(|path| excerpt(path, |line| ERROR_LABELS.iter().any(|label| line.contains(label))));
    let mut parts = vec![final_message(&String::from_utf8_lossy(&printed))];
    parts.extend(reports.chain(errors));
    if output.status.code().is_none() {
        parts.push(format!("({})", output.status));
    }
    Err(UpgradeError::Program { program: "pg_upgrade", detail: parts.join(" ") })
}

fn output_files(attempt: &Attempt) -> Result<Vec<PathBuf>, PgError> {
    let root = attempt.new_data();
    let mut found = Vec::new();
    files::walk(&root, OUTPUT_DIR.to_owned(), &|_| true, &mut found)?;
    Ok(found.iter().map(|found| root.join(&found.path)).collect())
}

/// Returns the name of a file with its first lines that are `is_relevant`, or `None` if it has none.
fn excerpt(path: &Path, is_relevant: impl Fn(&str) -> bool) -> Option<String> {
    let bytes = fs::read(path).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = lines_without_statements(&text).filter(|line| is_relevant(line)).collect();

    let omitted = lines.len().saturating_sub(SHOWN_LINES);
    let more = if omitted > 0 { format!("; and {omitted} more lines") } else { String::new() };
    let shown = lines[..lines.len() - omitted].join("; ");
    (!lines.is_empty()).then_some(format!("[{}: {shown}{more}]", path.file_name()?.display()))
}

/// Returns what `pg_upgrade` has printed after its last successful step, in one line. Paths in its output directory
/// are reduced to the file's name, as the directory is gone by the time an operator reads them.
fn final_message(output: &str) -> String {
    let lines: Vec<_> = output.lines().map(str::trim).collect();
    let start = lines.iter().rposition(|line| line.ends_with(" ok") || *line == "ok").map_or(0, |last| last + 1);
    let is_decoration =
        |line: &&&str| line.starts_with("---") || line.starts_with("Performing ") || **line == "Failure, exiting";

    let words = lines[start..].iter().filter(|line| !is_decoration(line)).flat_map(|line| line.split_whitespace());
    let words =
        words.map(|word| if word.contains(OUTPUT_DIR) { files::file_name(word).trim_end_matches('"') } else { word });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_only_the_failed_step() {
        let output = "Performing Consistency Checks\n---------\nChecking cluster versions     ok\n\
                      Checking for reg* data types    fatal\n\nYour installation contains one.\nA list is in the file:\n    \
                      /a/new/pg_upgrade_output.d/20270108T1/tables_using_reg.txt\n\nFailure, exiting\n";
        assert_eq!(
            final_message(output),
            "Checking for reg* data types fatal Your installation contains one. A list is in the file: tables_using_reg.txt"
        );
    }

    #[test]
    fn excerpt_omits_the_failed_statement() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dump.log");
        let log = "pg_restore: error: ERROR:  bad\nLINE 1: password 'error: x'\nCommand was: CREATE\n'ERROR: secret'\n";
        fs::write(&path, log).unwrap();
        assert_eq!(excerpt(&path, |_| true).unwrap(), "[dump.log: pg_restore: error: ERROR:  bad]");
    }
}
