//! systemd as `hasup root` asks it: by its own program.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use hasup_core::sys::exec::{ExecError, Tool};

/// How long a short question may take.
pub(crate) const ASK_LIMIT: Duration = Duration::from_secs(10);

/// Where systemd is found.
#[derive(Debug, Clone)]
pub struct Systemd {
    /// Its program.
    pub systemctl: PathBuf,
    /// Where root's own units and additions to units are.
    pub units: PathBuf,
    /// The directory in which systemd records the last runs of persistent timers.
    pub timers: PathBuf,
}

impl Default for Systemd {
    fn default() -> Self {
        Self {
            systemctl: PathBuf::from("systemctl"),
            units: PathBuf::from("/etc/systemd/system"),
            timers: PathBuf::from("/var/lib/systemd/timers"),
        }
    }
}

impl Systemd {
    /// Runs systemctl and returns what it prints.
    ///
    /// # Errors
    /// What it says, or that it does not answer.
    pub(crate) async fn run(&self, words: &[&str], limit: Duration) -> Result<String, String> {
        Tool::new(&self.systemctl, words, limit).run().await.map_err(|error| match error {
            ExecError::Failed { last_lines, .. } if !last_lines.is_empty() => last_lines,
            other => other.to_string(),
        })
    }

    /// Does as [`Self::run`] for what takes no time.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn ask(&self, words: &[&str]) -> Result<String, String> {
        self.run(words, ASK_LIMIT).await
    }

    /// Returns properties of a unit by their names.
    ///
    /// # Errors
    /// systemd does not answer.
    pub(crate) async fn show(&self, unit: &str, properties: &[&str]) -> Result<BTreeMap<String, String>, String> {
        Ok(self.list(unit, properties).await?.into_iter().collect())
    }

    /// As [`Self::show`], where a property may have several values.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn list(&self, unit: &str, properties: &[&str]) -> Result<Vec<(String, String)>, String> {
        let text = self.ask(&["show", &format!("--property={}", properties.join(",")), "--", unit]).await?;
        let values = text.lines().filter_map(|line| line.split_once('='));
        Ok(values.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// Returns the same of several units, in their order.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn show_all(
        &self,
        units: &[String],
        properties: &[&str],
    ) -> Result<Vec<BTreeMap<String, String>>, String> {
        let wanted = format!("--property={}", properties.join(","));
        let words = ["show", &wanted, "--"].into_iter().chain(units.iter().map(String::as_str));
        let text = self.ask(&words.collect::<Vec<_>>()).await?;
        // an empty line is between two of them
        Ok(text.split("\n\n").map(facts).collect())
    }

    /// Returns the control group that all others of systemd are below.
    ///
    /// # Errors
    /// systemd does not answer.
    pub(crate) async fn root_group(&self) -> Result<String, String> {
        let text = self.ask(&["show", "--property=ControlGroup", "--value"]).await?;
        Ok(text.trim().trim_end_matches('/').to_owned())
    }
}

fn facts(text: &str) -> BTreeMap<String, String> {
    let values = text.lines().filter_map(|line| line.split_once('='));
    values.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}
