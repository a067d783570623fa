//! An application that is proven together with the cluster: what its hosts declare, the settings that it needs, and a program outside the hosts
//! that uses it while the schedule plays, and judges it.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use super::forming::WayIn;
use super::process;
use hasup_core::sys::input::read_text;

/// How long the program may take until it has begun, and how long to its verdict once it was told to end.
const LIMIT: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The application of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub struct Application {
    /// What each host declares, as `/etc/hasup/declared.toml` does
    #[arg(long, value_name = "FILE", conflicts_with = "inventory")]
    pub declared: Option<PathBuf>,
    /// Settings that each node's own file gets besides
    #[arg(long, value_name = "FILE", conflicts_with = "inventory")]
    pub settings: Option<PathBuf>,
    /// A program that uses the application meanwhile, from outside the hosts, and judges it
    #[arg(long, value_name = "PROGRAM", conflicts_with = "inventory")]
    pub outside: Option<PathBuf>,
}

impl Application {
    /// Returns the same with whole paths, all of which lead to something.
    ///
    /// # Errors
    /// When one of them does not, or the settings are none.
    pub fn found(&self) -> anyhow::Result<Self> {
        let whole = |path: &Option<PathBuf>| {
            let find = |path: &PathBuf| {
                fs::canonicalize(path).with_context(|| format!("find {}; nothing was started", path.display()))
            };
            path.as_ref().map(find).transpose()
        };
        let found =
            Self { declared: whole(&self.declared)?, settings: whole(&self.settings)?, outside: whole(&self.outside)? };
        found.settings()?;
        Ok(found)
    }

    /// Returns the settings for each node's own file.
    ///
    /// # Errors
    /// When they cannot be read.
    pub fn settings(&self) -> anyhow::Result<toml::Table> {
        let Some(path) = &self.settings else { return Ok(toml::Table::new()) };
        let told = || format!("read the settings {}; nothing was started", path.display());
        read_text(path).with_context(told)?.parse().with_context(told)
    }
}

/// What the program said of the application.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Said {
    /// Whether the application kept what it promises.
    pub ok: bool,
    /// Its last line.
    #[serde(flatten)]
    pub rest: serde_json::Map<String, Value>,
}

impl Said {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let last = text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
        let mut rest: serde_json::Map<String, Value> = serde_json::from_str(last)
            .with_context(|| format!("the last line of the program outside is no JSON object: `{last}`"))?;
        match rest.remove("ok") {
            Some(Value::Bool(ok)) => Ok(Self { ok, rest }),
            _ => bail!("the last line of the program outside has no `ok` that is true or false: {last}"),
        }
    }

    /// Returns what was wrong, in the program's words; none where it is content.
    #[must_use]
    pub fn complaint(&self) -> Option<String> {
        let why = match self.rest.get("why") {
            Some(Value::String(why)) => why.clone(),
            Some(why) => why.to_string(),
            None => "`ok` is false".to_owned(),
        };
        (!self.ok).then(|| format!("the program outside: {why}"))
    }
}

/// The program while it runs. What it has started is killed with it.
#[derive(Debug)]
pub(super) struct Outside {
    child: Child,
    number: i32,
    output: PathBuf,
}

impl Outside {
    /// Starts `program` and waits for its first line. `hosts` are the hosts with their addresses.
    pub(super) async fn begin(program: &Path, dir: &Path, hosts: &str, way_in: &WayIn) -> anyhow::Result<Self> {
        // the program may print what is the application's secret
        let open = |name: &str| {
            let path = dir.join(name);
            let file = File::options().create(true).append(true).mode(0o600).open(&path);
            file.with_context(|| format!("open {}", path.display()))
        };
        let mut command = Command::new(program);
        command.env("HASUP_CHAOS_DIR", dir).env("HASUP_CHAOS_HOSTS", hosts).env("HASUP_CHAOS_DSN", &way_in.uri);
        command.env("PGPASSFILE", &way_in.passfile).current_dir(dir);
        command.stdin(Stdio::null()).stdout(open("outside.out")?).stderr(open("outside.log")?);
        let child = command.process_group(0).kill_on_drop(true).spawn();
        let child = child.with_context(|| format!("start {}", program.display()))?;
        let number = child.id().and_then(|pid| i32::try_from(pid).ok()).context("the program outside has ended")?;
        let mut outside = Self { child, number, output: dir.join("outside.out") };
        let deadline = Instant::now() + LIMIT;
        while !outside.said().contains('\n') {
            outside.check()?;
            if Instant::now() > deadline {
                bail!("the program outside printed no first line within {} s: {}", LIMIT.as_secs(), outside.log());
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(outside)
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.output).unwrap_or_default()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.output.with_extension("log")).unwrap_or_default().trim().to_owned()
    }

    /// Checks that it still runs.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait().context("look after the program outside")? {
            None => Ok(()),
            Some(status) => bail!("the program outside ended ({status}) before it was told to: {}", self.log()),
        }
    }

    /// Tells it to end, and returns what it says then.
    pub(super) async fn end(mut self) -> anyhow::Result<Said> {
        process::send([self.number], Signal::SIGTERM);
        let ended = timeout(LIMIT, self.child.wait()).await;
        ended
            .with_context(|| format!("the program outside did not end within {} s", LIMIT.as_secs()))?
            .context("wait for the program outside")?;
        Said::parse(&self.said()).with_context(|| self.log())
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        // its process group
        process::send([-self.number], Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_the_program_is_its_verdict() {
        let said = Said::parse("begun\n{\"ok\":true,\"jobs\":7}\n\n").unwrap();
        assert_eq!((said.ok, &said.rest["jobs"], said.complaint()), (true, &Value::from(7), None));
        let said = Said::parse("{\"ok\":false,\"why\":\"job 3 is missing\"}").unwrap();
        assert_eq!(said.complaint().as_deref(), Some("the program outside: job 3 is missing"));
        for none in ["", "done", "[]", "{\"jobs\":7}", "{\"ok\":1}"] {
            assert!(Said::parse(none).is_err(), "{none}");
        }
    }
}
