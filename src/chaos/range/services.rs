//! What follows the role on the hosts of a run: `hasup root` with what it is told to run, a service of the run's own among it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::{Instant, sleep};

use super::{Range, files};
use crate::application::{Application, Outside};
use crate::forming::{WayIn, write_private};
use crate::hosts::Host;
use hasup_core::sys::fs::write_volatile;
use hasup_core::sys::input::read_text;

/// Where a host finds what the run declares there: in its own `/run`, as that is root's alone.
const OF_THE_RUN: &str = "/run/declared.toml";
/// Where it finds what an application declares, as on any machine.
const OF_AN_APPLICATION: &str = "/etc/hasup/declared.toml";
/// How long services may take to do what the role of their node says, once that is settled.
const LIMIT: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The virtual address of a run: far from those of hosts, and from the judge's.
const FRONT: &str = "10.77.0.250";

/// Declares on a host what the application's file says, and where `program` can be a service, one that writes down when it runs, and a mirrored
/// directory. The key of root lies beside it. Returns where the host finds it.
pub(super) fn declare(
    host: &Host,
    application: &Application,
    program: Option<&Path>,
    has_front: bool,
    dir: &Path,
    root_key: &str,
) -> anyhow::Result<Option<PathBuf>> {
    let mut text = match &application.declared {
        Some(path) => read_text(path).with_context(|| format!("read {}", path.display()))?,
        None => String::new(),
    };
    if let Some(program) = program {
        text.push_str(&beacon(program, &host.name, &dir.join(format!("beacon-{}.journal", host.name))));
        text.push_str(&files::declaration());
    }
    if has_front {
        text.push_str(&format!("\n[[address]]\nname = \"chaos-front\"\nip = \"{FRONT}/24\"\n"));
    }
    if text.is_empty() {
        return Ok(None);
    }
    let declared = if application.declared.is_some() { OF_AN_APPLICATION } else { OF_THE_RUN };
    let place = host.root().join(declared.trim_start_matches('/'));
    write_volatile(&place, text.as_bytes()).with_context(|| format!("write {}", place.display()))?;
    write_private(&place.with_file_name("root.key"), root_key)?;
    Ok(Some(declared.into()))
}

fn beacon(program: &Path, host: &str, journal: &Path) -> String {
    let words = [&program.display().to_string(), "chaos", "beacon", "--node", host, "--journal"];
    let words = words.map(str::to_owned).into_iter().chain([journal.display().to_string()]);
    let words = toml::Value::Array(words.map(toml::Value::String).collect());
    format!("\n[[service]]\nname = \"chaos-beacon\"\nruns = \"active\"\nuser = \"root\"\ncommand = {words}\n")
}

impl Range {
    /// Starts the client that asks at the virtual address who is there.
    pub(super) fn ask_at_front(&mut self) -> anyhow::Result<()> {
        let program = std::env::current_exe().context("find this program")?;
        let address = format!("{FRONT}:{}", crate::front::PORT);
        let mut words: Vec<std::ffi::OsString> =
            ["chaos", "front", "--with-parent", "--address", &address, "--journal"].map(Into::into).into();
        words.push(self.dir.join("front.journal").into());
        let front = self.spawn(tokio::process::Command::new(program), words)?;
        self.clients.push(front);
        Ok(())
    }

    /// Starts the application's program outside, where it has one.
    pub(super) async fn begin_outside(&self, way_in: &WayIn) -> anyhow::Result<Option<Outside>> {
        let Some(program) = &self.application.outside else { return Ok(None) };
        let hosts: Vec<String> = self.nodes.iter().map(|node| format!("{}={}", node.name, node.host)).collect();
        Outside::begin(program, &self.dir, &hosts.join(" "), way_in).await.map(Some)
    }

    /// Waits until the services of every member do what its role says; returns what one of them does instead after a minute.
    ///
    /// # Errors
    /// When what is declared is wrong.
    pub(super) async fn wait_services(&self) -> anyhow::Result<Option<String>> {
        let deadline = Instant::now() + LIMIT;
        loop {
            let mut idle = None;
            for supervisor in &self.supervisors {
                let name = &supervisor.node.name;
                let Some(declared) = &supervisor.node.declared else { continue };
                let declared = declared.display().to_string();
                let told = match supervisor.node.view().await {
                    Err(error) => Some(format!("{error:#}")),
                    Ok(view) => {
                        if let Some(wrong) = view.cluster.notes.iter().find(|note| note.contains(&declared)) {
                            bail!("{wrong}");
                        }
                        let is_silent = self.has_beacon && view.services.is_empty();
                        let none = is_silent.then(|| format!("`hasup root` has not answered on {name}"));
                        none.or_else(|| view.idle_service())
                    }
                };
                idle = idle.or(told);
            }
            if idle.is_none() || Instant::now() > deadline {
                return Ok(idle);
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_of_a_run_is_declared_as_any_other() {
        let text = beacon(Path::new("/usr/bin/ha\"sup"), "n1", Path::new("/tmp/run/beacon-n1.journal"));
        let read: toml::Table = text.parse().unwrap();
        let service = &read["service"][0];
        assert_eq!(
            (service["runs"].as_str(), service["command"][0].as_str()),
            (Some("active"), Some("/usr/bin/ha\"sup"))
        );
        assert_eq!(service["command"].as_array().map(Vec::len), Some(7));
    }
}
