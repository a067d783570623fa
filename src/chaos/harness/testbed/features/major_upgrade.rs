//! Major upgrades of PostgreSQL in a run: the choice of the two versions, and the operator who ends an upgrade.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::sleep;

use super::commands::{self, CommandResult};
use super::operations::find_node_with_quorum;
use crate::node::NodeUnderTest;

/// The time between the end of the upgrade's command and its finish or roll-back. Later steps hit a cluster with a node
/// that is held back.
pub(super) const HOLD_TIME: Duration = Duration::from_secs(20);
/// The limit of the write pause. All hosts share this machine's CPUs, so the default would abort the upgrade.
pub(super) const MAX_PAUSE: &str = "2m";
/// Timeout for one finish or roll-back, which waits for a base backup.
const END_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The major versions that are looked for.
const MAJORS: Range<u32> = 14..100;

/// The major versions between which a run upgrades.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UpgradeVersions {
    pub(super) from: u32,
    pub(super) to: u32,
}

impl UpgradeVersions {
    /// Chooses the version that `postgres.bin_dir` names in the nodes' `settings`, or else sets that to Debian's oldest.
    /// The new version is the newest whose directory differs only in its number.
    pub(super) fn choose(settings: &mut toml::Table) -> anyhow::Result<Self> {
        let has_programs = |bin_dir: &str| Path::new(bin_dir).join("postgres").is_file();
        let postgres = settings.entry("postgres").or_insert_with(|| toml::Table::new().into());
        let postgres = postgres.as_table_mut().context("the setting `postgres` is no table")?;
        if let Some(oldest) = MAJORS.map(|major| format!("/usr/lib/postgresql/{major}/bin")).find(|it| has_programs(it))
        {
            postgres.entry("bin_dir").or_insert(oldest.into());
        }

        let bin_dir = postgres.get("bin_dir").and_then(toml::Value::as_str).unwrap_or_default();
        Self::beside(bin_dir, has_programs)
            .context("a major upgrade needs two versions of PostgreSQL; nothing was started")
    }

    fn beside(bin_dir: &str, has_programs: impl Fn(&str) -> bool) -> anyhow::Result<Self> {
        let numbered = MAJORS.filter_map(|major| Some((bin_dir.rfind(&major.to_string())?, major))).max();
        let (at, from) = numbered.with_context(|| format!("`postgres.bin_dir` has no version number: `{bin_dir}`"))?;

        let sibling = |major: u32| format!("{}{major}{}", &bin_dir[..at], &bin_dir[at + 2..]);
        let to = MAJORS.filter(|major| has_programs(&sibling(*major))).max().unwrap_or(from);
        ensure!(to > from, "no newer one than {bin_dir} is installed, such as {}", sibling(from + 1));
        Ok(Self { from, to })
    }
}

/// Runs `hasup postgres upgrade` with the flag `end` until the cluster lists no upgrade. Returns the last result, or
/// `None` if no command was needed.
///
/// The command is refused while the upgrade is not committed, and a roll-back fails while the way back is down.
pub(super) async fn end_upgrade(nodes: &[Arc<NodeUnderTest>], end: &str) -> Option<CommandResult> {
    let mut last = None;
    loop {
        if let Some((node, status)) = find_node_with_quorum(nodes).await {
            if !commands::texts(&status["operations"], "kind").iter().any(|kind| kind == "major_upgrade") {
                return last;
            }
            if !last.as_ref().is_some_and(|it: &CommandResult| it.is_ok() || it.has_crashed) {
                let command = commands::command(node, &["postgres", "upgrade", end, "--yes"]);
                last = Some(commands::run(command, END_TIMEOUT).await);
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_goes_to_the_newest_version_beside_the_first() {
        let installed = ["/srv/22/pg-15/bin", "/srv/22/pg-16/bin", "/srv/22/pg-18/bin"];
        let versions = |bin_dir| UpgradeVersions::beside(bin_dir, |it| installed.contains(&it)).ok();
        assert_eq!(versions(installed[0]), Some(UpgradeVersions { from: 15, to: 18 }));
        assert_eq!(versions(installed[2]), None);
        assert_eq!(versions("/usr/bin"), None);
    }
}
