//! `hasup site`, and the flags and output of `hasup start --follow`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use hasup_api::request::NodeRequest;
use hasup_api::site::{SiteRequest, SiteRole, SiteStatus, format_lag};
use hasup_api::status::{Status, duration_millis, format_unix_time};
use hasup_api::verdict::shown_problems;
use hasup_base::config::Address;
use hasup_base::sys::clock::wall_now;
use hasup_data_dir::init_request::FollowedSite;

use super::{cluster, declared};
use crate::CliError;
use crate::args::Cli;
use crate::host::local;
use crate::host::local_status::{self, StatusWithNotice};
use crate::host::prompt::{is_interactive, join_token, prompt_yes_no};
use crate::output::quorum::warn_without_quorum;
use crate::output::responses::{OutputWriter, format_lines, print_escaped_to_stderr};

const NOT_PAIRED: &str = "This cluster is not paired with another site. `hasup manual sites` shows how to add one";
/// The silence of the other site after which `hasup recover` stops waiting for its confirmation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Subcommands of `hasup site`.
#[derive(Debug, Subcommand)]
pub enum SiteCommand {
    /// Move the writes to the site that follows, without data loss
    ///
    /// Run this at either site. If the following site cannot take over, the writing site continues.
    Switchover,
    /// Make this site the writer because the other is lost
    ///
    /// The commits that have not arrived are missing afterwards. The command first shows the age of the newest one that
    /// has. It is refused while the other site responds as the writer.
    Promote {
        /// Accept the loss of commits; without this flag, the command only shows the consequences
        #[arg(long)]
        accept_loss: bool,
    },
    /// Write again without the other site's confirmation
    ///
    /// After a recovery or an outage of all its nodes, the writing site waits for the other to confirm that it has not
    /// taken over. If it has, both sites write after this command. At a terminal, the command asks for confirmation.
    Resume {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// End the pairing at the site that writes
    ///
    /// The other site gets no more commits, and needs a new copy of the database to follow again.
    Unpair {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// The flags of `hasup start` that create a second site.
#[derive(Debug, Args)]
#[command(next_help_heading = "Follow another site")]
pub struct FollowFlags {
    /// Copy and follow the cluster of these members, as host or host:port of their peer port
    ///
    /// The new cluster serves reads, and can take over the writes. This needs a token from `hasup token create` at the
    /// first site. See `hasup manual sites`.
    #[arg(
        long = "follow",
        value_delimiter = ',',
        value_name = "ADDR",
        conflicts_with_all = ["adopt", "from", "no_postgres", "witness", "replica", "delay"]
    )]
    pub(crate) members: Vec<String>,
    /// Join token of the first site; other users can see arguments, so prefer --token-file or the prompt
    #[arg(long, env = "HASUP_TOKEN", hide_env_values = true, conflicts_with = "token_file")]
    token: Option<String>,
    /// File that holds the join token of the first site
    #[arg(long, value_name = "FILE", requires = "members")]
    token_file: Option<PathBuf>,
}

impl FollowFlags {
    /// Returns the addresses of the members to follow, or `None` without `--follow`. This may execute the command anew to
    /// hide its token.
    pub(super) fn prepare(&self) -> Result<Option<Vec<String>>, CliError> {
        if self.members.is_empty() {
            // A script may export the token for the nodes that join, so clap cannot require `--follow` for it.
            if self.token.is_some() && std::env::var_os("HASUP_TOKEN").is_none() {
                let text =
                    "--token needs --follow. Nothing was started. To add this node to a cluster, use `hasup join`";
                return Err(CliError::Usage(text.to_owned()));
            }
            return Ok(None);
        }

        let parse = |member: &String| Address::parse(member, 7400).map(|address| address.to_string());
        let targets = self.members.iter().map(parse).collect::<Result<_, _>>().map_err(|error| {
            CliError::Usage(format!(
                "{error}. Nothing was started. Give each member as host or host:port, with its peer port"
            ))
        })?;
        if let Some(token) = &self.token {
            declared::reexec_to_hide_join_token(token)?;
        }
        Ok(Some(targets))
    }

    /// Reads the token as `hasup join` does. Root's part of it is dropped, as each site declares its own services.
    pub(super) fn read_token(&self, targets: Vec<String>) -> Result<FollowedSite, CliError> {
        let (token, _) = join_token(self.token.as_deref(), self.token_file.as_deref())?;
        Ok(FollowedSite { targets, token })
    }
}

pub(crate) async fn run(cli: &Cli, command: Option<&SiteCommand>, out: OutputWriter) -> Result<(), CliError> {
    let Some(command) = command else {
        let StatusWithNotice { status, notice, .. } = local_status::fetch_status(cli).await?;
        warn_without_quorum(&status)?;
        let notice = notice.map(|notice| format!("{notice}\n\n")).unwrap_or_default();
        return out.print(&status.site, &(notice + &format_pair(&status, duration_millis(wall_now()))));
    };

    let client = local::client(cli)?;
    let request = match (client.status().await?.site, command) {
        (Some(site), _) => confirm(command, &site, out)?,
        // The node confirms that there is nothing to do, or acts on an order that was confirmed.
        (None, SiteCommand::Unpair { yes: true }) => SiteRequest::Unpair,
        (None, _) => return Err(CliError::Refused(format!("{NOT_PAIRED}. Nothing was done"))),
    };
    let response = client.request(&NodeRequest::Site(request)).await?;
    out.print(&response, &cluster::format_response(&response))
}

/// Tells the operator the consequences of `command`, and returns its request once they are accepted.
fn confirm(command: &SiteCommand, site: &SiteStatus, out: OutputWriter) -> Result<SiteRequest, CliError> {
    let other = &site.other.name;
    // With `--json`, a program reads an error from standard error.
    let warn = |text: &str| if out.is_json() { Ok(()) } else { print_escaped_to_stderr(text) };
    match *command {
        SiteCommand::Switchover => {
            if !site.not_followed.is_empty() {
                warn(&format!("The site that takes over does not get: {}.", site.not_followed.join(", ")))?;
            }
            Ok(SiteRequest::Switchover)
        }
        SiteCommand::Promote { accept_loss } => {
            let consequences = describe_promotion(site, duration_millis(wall_now()));
            if !accept_loss && site.other.role == Some(SiteRole::Writing) {
                return Err(CliError::Refused(format!(
                    "{other} responds as the writer, so nothing was done. `hasup site switchover` moves the writes without \
                     loss"
                )));
            }
            if !accept_loss {
                return Err(CliError::Refused(format!(
                    "{consequences}\nNothing was done. To accept this, run `hasup site promote --accept-loss`"
                )));
            }
            warn(&consequences)?;
            Ok(SiteRequest::Promote)
        }
        // The node explains why there is nothing to resume.
        SiteCommand::Resume { .. } if site.role != SiteRole::Asking => Ok(SiteRequest::Resume),
        SiteCommand::Resume { yes } => {
            warn(&format!(
                "If {other} was promoted meanwhile, both sites accept writes until they meet. This site then stops, and \
                 the commits that it has accepted are left only in `hasup salvage`."
            ))?;
            if !yes && is_interactive() && !prompt_yes_no("Accept writes at this site?")? {
                return Err(CliError::Refused("This site keeps waiting. Nothing was done".to_owned()));
            }
            Ok(SiteRequest::Resume)
        }
        SiteCommand::Unpair { yes } => {
            let mut consequences = format!(
                "After this, {other} gets no more commits and cannot take over without loss. To follow again, it must be \
                 destroyed and copy the whole database."
            );
            if site.is_forced || site.role == SiteRole::Asking {
                consequences += " It may be accepting writes, and nothing will stop it: switch it off first.";
            }
            // The node refuses at a site that follows.
            let needs_consent = !yes && site.role != SiteRole::Following;
            if needs_consent && !prompt_yes_no(&format!("{consequences}\nEnd the pairing?"))? {
                return Err(CliError::Refused(format!("{consequences} Nothing was changed. Pass --yes to confirm")));
            }
            Ok(SiteRequest::Unpair)
        }
    }
}

/// Formats the output of `hasup site` at the Unix time `now_ms`.
fn format_pair(status: &Status, now_ms: u64) -> String {
    let Some(site) = &status.site else { return NOT_PAIRED.to_owned() };
    let other = &site.other;
    let node = match (&site.receiver, &status.active) {
        (Some(receiver), _) => format!(", with the receiver {receiver}"),
        (None, Some(active)) => format!(", with the active node {active}"),
        (None, None) => String::new(),
    };
    let error = other.error.as_ref().filter(|_| other.role.is_none()).map(|error| format!(": {error}"));

    let mut rows = vec![
        ("this site", format!("{} is {}{node}", status.cluster.name, site.role)),
        ("other site", format!("{} {}{}", other.name, other.describe_role(), error.unwrap_or_default())),
        ("its nodes", other.nodes.join(", ")),
        ("term", site.term.to_string()),
        ("lag", site.describe_lag()),
        ("newest commit", describe_newest_commit(site, now_ms).unwrap_or_else(|| "unknown".to_owned())),
        ("takeover", site.describe_takeover()),
    ];
    rows.extend((!site.not_followed.is_empty()).then(|| ("not followed", site.not_followed.join(", "))));
    let mut text = format_lines("", rows.iter().map(|(label, value)| format!("{label:<15}{value}")));

    let problems = shown_problems(status).into_iter().filter(|problem| problem.code.concerns_sites());
    let problems = format_lines("  ", problems.map(|problem| problem.message));
    if !problems.is_empty() {
        text += &format!("\nproblems:\n{problems}");
    }
    text
}

/// Returns the time and the age of the newest commit at the following site.
fn describe_newest_commit(site: &SiteStatus, now_ms: u64) -> Option<String> {
    let at_ms = site.newest_commit_ms?;
    Some(format!("{} ({} ago)", format_unix_time(at_ms / 1000), format_lag(now_ms.saturating_sub(at_ms))))
}

/// Describes what a forced promotion of this site at the Unix time `now_ms` would mean.
fn describe_promotion(site: &SiteStatus, now_ms: u64) -> String {
    let other = &site.other.name;
    let loss = match (site.role, describe_newest_commit(site, now_ms)) {
        (SiteRole::Writing | SiteRole::Asking, _) => {
            return format!("This site is {}, and follows no other.", site.role);
        }
        (SiteRole::Following | SiteRole::TakingOver, Some(commit)) => {
            format!(
                "The newest commit that has arrived from {other} is of {commit}. Its later commits will be missing."
            )
        }
        (SiteRole::Following | SiteRole::TakingOver, None) => format!(
            "The age of the newest commit that has arrived from {other} is unknown. Its later commits will be missing."
        ),
        (SiteRole::HandingOver | SiteRole::Conflict, _) => {
            format!("The commits that {other} has accepted since it took over will be missing.")
        }
    };
    format!(
        "{other} {}.\n{loss} If {other} returns, it preserves them for `hasup salvage`.\n{}\nBoth sites may accept writes \
         until they meet again, or until you stop {other}. Stop it, or keep clients away from it.",
        site.other.describe_role(),
        describe_not_followed(site)
    )
}

fn describe_not_followed(site: &SiteStatus) -> String {
    let rule = "Keys, Consul's catalog, mirrored files, replication slots and backup targets do not follow";
    match site.not_followed.as_slice() {
        [] => format!("{rule}."),
        present => format!("{rule}. Of these, {} has: {}.", site.other.name, present.join(", ")),
    }
}

/// Returns the first lines of the output of `hasup start --follow` on the node `name`.
pub(super) fn describe_pairing(name: &str, site: &SiteStatus) -> String {
    format!(
        "{name} follows the site {}, and serves reads. This site now holds all its data and the password verifiers of \
         all its roles, so protect it equally.\n{}\nBackups, the pool, notifications, services and cluster options are \
         set at each site. See `hasup manual sites`.\n\n",
        site.other.name,
        describe_not_followed(site)
    )
}

/// Returns the outcome of `hasup recover` at a paired site that will accept no writes by itself, or else `None`.
pub(super) fn describe_recovery_without_writes(status: &Status) -> Option<String> {
    let site = status.site.as_ref().filter(|_| status.cluster.majority && status.receiver() == Some(&status.me))?;
    let has_waited = site.other.role.is_none() && Duration::from_millis(site.other.silent_ms) >= CONFIRMATION_TIMEOUT;
    let state = match site.role {
        SiteRole::Following => format!("follows the site {}", site.other.name),
        SiteRole::Asking | SiteRole::HandingOver if has_waited => {
            format!("accepts no writes until the site {} responds. `hasup site` says what to do", site.other.name)
        }
        SiteRole::Conflict => "accepts no writes, as both sites were promoted. `hasup site` says what to do".to_owned(),
        SiteRole::Asking | SiteRole::HandingOver | SiteRole::TakingOver | SiteRole::Writing => return None,
    };
    Some(format!(
        "{} is recovered as a single node, and {state}. To add nodes, run `hasup token create` here and `hasup join` on \
         new machines",
        status.me
    ))
}

#[cfg(test)]
mod tests {
    use hasup_api::site::example_site;
    use hasup_ha::state::NodeState;

    use super::*;
    use crate::output::responses::format_status;
    use crate::output::responses::tests::example_status;

    fn following_status() -> Status {
        let site = SiteStatus {
            newest_commit_ms: Some(86_400_000),
            not_followed: vec!["keys".to_owned()],
            ..example_site(SiteRole::Following)
        };
        let mut status = Status { active: None, state: NodeState::Standby, site: Some(site), ..example_status() };
        status.cluster.name = "east".to_owned();
        status.nodes[0].state = Some(NodeState::Standby);
        status
    }

    #[test]
    fn pair_is_shown_with_the_age_of_the_newest_commit() {
        let expected = "\
this site      east is following, with the receiver n1
other site     west is writing
its nodes      w1, w2
term           1
lag            0.2 s, 0 B of WAL
newest commit  1970-01-02T00:00:00Z (42 s ago)
takeover       this site could take over without loss
not followed   keys
";
        assert_eq!(format_pair(&following_status(), 86_442_000), expected);
        assert_eq!(format_pair(&example_status(), 0), NOT_PAIRED);
    }

    #[test]
    fn status_of_a_following_site_names_its_receiver() {
        let text = format_status(&following_status(), None);
        assert!(text.contains(": n1 is the receiver,") && text.contains("  receiver  "), "{text}");
        assert!(text.contains("\nSite: following, 0.2 s behind; west is writing\n"), "{text}");
        assert!(!text.contains("is active"), "{text}");
    }

    #[test]
    fn promotion_is_refused_with_its_consequences_until_the_loss_is_accepted() {
        let mut site = following_status().site.unwrap();
        let while_it_writes = confirm(&SiteCommand::Promote { accept_loss: false }, &site, OutputWriter::new(true));
        assert!(while_it_writes.unwrap_err().to_string().contains("hasup site switchover"));

        site.other.role = None;
        let promote = |accept_loss| confirm(&SiteCommand::Promote { accept_loss }, &site, OutputWriter::new(true));
        assert_eq!(promote(true).unwrap(), SiteRequest::Promote);

        let refusal = promote(false).unwrap_err();
        assert_eq!(refusal.exit_code(), 3);
        for part in ["is of 1970-01-02T00:00:00Z", "west has: keys", "Both sites may accept writes", "Nothing was done"]
        {
            assert!(refusal.to_string().contains(part), "{refusal}");
        }
    }

    #[test]
    fn recovery_waits_only_while_the_other_site_may_still_confirm() {
        let mut status = following_status();
        assert!(describe_recovery_without_writes(&status).is_some_and(|text| text.contains("follows the site west")));

        let mut asking = example_site(SiteRole::Asking);
        status.site = Some(asking.clone());
        assert_eq!(describe_recovery_without_writes(&status), None);

        (asking.other.role, asking.other.silent_ms) = (None, 10_000);
        status.site = Some(asking);
        assert!(describe_recovery_without_writes(&status).is_some_and(|text| text.contains("accepts no writes")));
    }
}
