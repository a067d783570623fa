//! `hasup destroy`: this node's state and database are deleted; the rest of the cluster is not asked, and a node that runs as a
//! member refuses.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use nix::unistd::Uid;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::args::{Cli, NodeFlags};
use super::local::{Local, NODE_FILE, REMEMBERED, data_dir_of, is_own_node_file, make_folder};
use super::show::Out;
use super::{CliError, here, local, rights, systemd};
use crate::app;
use crate::config::Config;
use crate::http::client::{Client, Target};
use crate::node::handle::Request;
use crate::node::status::Status;
use crate::postgres::{Layout, own_files};
use crate::sys::fs::{is_mount_point, write_durably};
use crate::sys::{lent, trusted};

/// How long the daemon and its guard may take to end.
const END_LIMIT: Duration = Duration::from_secs(90);
/// After it was removed, a node may take so long to notice that the others are silent.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

pub(super) async fn run(cli: &Cli, yes: bool, out: Out) -> Result<ExitCode, CliError> {
    let local = Local::load(&cli.reach, &NodeFlags::default())?;
    let services_dir = local.services_dir();
    let config = local.config;
    let data_dir = &config.data_dir;
    if !lent::with(|| data_dir.join(REMEMBERED).exists()) {
        let text = format!(
            "there is no hasup node in {}. Nothing was deleted. Give the node's data directory with --data-dir",
            data_dir.display()
        );
        return Err(CliError::Refused(text));
    }
    // A database outside was there before hasup, or was put there on purpose: it stays.
    let is_inside = config.postgres.data_dir.starts_with(data_dir);
    if !yes {
        let database = match (config.is_witness, is_inside) {
            (true, _) => "",
            (false, true) => " with the database in it",
            (false, false) => "; the database is outside of it and stays",
        };
        let text = format!(
            "this would stop the node {} and delete {}{database}. Nothing was deleted. {}",
            config.node_name,
            data_dir.display(),
            how_to(members_beside(&config).await, config.node_name.as_str())
        );
        return Err(CliError::Refused(text));
    }
    let socket = config.admin_socket();
    refuse_member(&socket).await?;
    if systemd::runs(data_dir) {
        // Stopped by its supervisor, which else would start it again.
        systemd::retire()?;
    }
    if lent::connect_to(&socket).is_ok() {
        let client = Client::new(vec![Target::Admin(socket.clone())], None, None).context("prepare to ask the node")?;
        client.request(&Request::Shutdown { handover: true }).await?;
    }
    for socket in [socket.as_path(), &data_dir.join("guard.sock")] {
        wait_until_silent(socket).await?;
    }
    // one that a killed daemon has left
    rights::wait(async || {
        hasup_relay::end(&app::relay_place(&config)).await;
        anyhow::Ok(())
    })?;
    // read before anything is gone
    let node_file = crate::sys::input::read_text(Path::new(NODE_FILE)).unwrap_or_default();
    let is_of_this_node = is_own_node_file(&node_file) && data_dir_of(&node_file) == *data_dir;
    if let Some(folder) = lent::with(|| place_of_originals(&config)).filter(|_| !is_inside) {
        let owner = local::owner(&config)?;
        // it may have to be in a folder of root's
        let is_beside_own = owner.is_some_and(|(user, _)| is_given_to(&config.postgres.data_dir, user));
        make_folder(&folder, 0o755, owner, is_beside_own).with_context(|| format!("make {}", folder.display()))?;
    }
    let mut text = lent::with(|| delete(&config, is_inside))?;
    // what is left of it is the place where a disk is mounted, or in a folder of root's
    match fs::remove_dir(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy && is_mount_point(data_dir) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        done => done.with_context(|| format!("delete {}", data_dir.display()))?,
    }
    if let Some(folder) = services_dir {
        // Only root can, and where it stays, `hasup check` on the next node here says how it is forgotten.
        let _is_forgotten = hasup_services::forget_role(&folder);
    }
    if is_of_this_node {
        local::remove_if_there(Path::new(NODE_FILE))?;
        text += &format!(". {NODE_FILE}, which hasup had written for this node, was deleted too");
    } else if Path::new(NODE_FILE).exists() {
        text += &format!(". {NODE_FILE} was kept; the next node that starts on this machine reads it");
    }
    lent::with(|| local::remove_if_there(&socket))?;
    out.answer(&json!({"deleted": data_dir}), &text)?;
    Ok(ExitCode::SUCCESS)
}

/// Deletes all that the node has, with the rights of hasup's user alone, and says what became of the rest.
fn delete(config: &Config, is_inside: bool) -> Result<String, CliError> {
    let (data_dir, pgdata) = (&config.data_dir, &config.postgres.data_dir);
    let layout = Layout { pgdata: pgdata.clone(), ..Layout::new(data_dir) };
    let linked = [layout.place(), layout.wal_dir().canonicalize().unwrap_or_default()];
    let linked: Vec<String> = linked
        .iter()
        .filter(|path| is_inside && path.is_dir() && !is_within(path, data_dir))
        .map(|path| path.display().to_string())
        .collect();
    let originals = place_of_originals(config).filter(|_| !is_inside);
    if let Some(folder) = &originals {
        keep_originals(data_dir, folder)?;
    }
    if !is_inside {
        drop_slots(pgdata)?;
        own_files::bring_back(&layout).context("put back the node's own files of an interrupted rewind")?;
        if layout.standby_signal().exists() {
            layout.part_standby_signal().context("keep the database from being started by mistake")?;
        }
        // a copy that was not completed, and what it would have replaced
        for holder in [layout.new_holder(), layout.old_holder()] {
            holder.remove().with_context(|| format!("delete {}", holder.path().display()))?;
        }
    }
    // root's, and closed, where a disk is mounted
    let _is_none = fs::remove_dir(data_dir.join("lost+found"));
    let is_all_gone = || fs::read_dir(data_dir).is_ok_and(|mut left| left.next().is_none());
    match fs::remove_dir_all(data_dir) {
        Err(_) if is_all_gone() => {}
        done => done.with_context(|| {
            format!(
                "{0} could not be emptied, as others than hasup's user have files there. `ls -lR {0}` shows them, and \
                 `sudo rm -r {0}` deletes the rest",
                data_dir.display()
            )
        })?,
    }
    let mut text = format!("{} was deleted with everything in it", data_dir.display());
    if !is_inside && pgdata.join("standby.signal").exists() {
        text += &format!(
            ". The database in {0} stays. To start it without hasup, remove {0}/standby.signal, unless it still belongs to a cluster",
            pgdata.display()
        );
    }
    if !linked.is_empty() {
        text += &format!(". Links led out of it, to {}: delete that yourself if nobody needs it", linked.join(" and "));
    }
    if let Some(folder) = &originals {
        text += &format!(". Its settings from before the adoption are in {}", folder.display());
    }
    Ok(text)
}

/// Returns how many other members count on the node of `config`: none where it is alone or was removed, and nothing where nobody can tell.
async fn members_beside(config: &Config) -> Option<usize> {
    let socket = config.admin_socket();
    match Client::new(vec![Target::Admin(socket.clone())], None, None).ok()?.status().await {
        Ok(Status { not_a_member: Some(_), .. }) => Some(0),
        Ok(status) => Some(status.nodes.iter().filter(|node| node.name != status.me).count()),
        Err(_) if !app::is_member(&config.data_dir) => Some(0),
        Err(_) => here::silence(config, &socket, None).await.has_left.then_some(0),
    }
}

/// Says how the node `name` is deleted while so many `others` count on it.
fn how_to(others: Option<usize>, name: &str) -> String {
    match others {
        Some(0) => "`hasup destroy --yes` does it".to_owned(),
        Some(_) => {
            "Run `hasup leave` first, so that the other members do without it, then `hasup destroy --yes`".to_owned()
        }
        None => format!(
            "`hasup destroy --yes` does it. The node is stopped: if its cluster goes on, run `hasup nodes remove {name}` on \
             another member too"
        ),
    }
}

/// Refuses where the node runs as a member of a cluster with others in it: there it is to leave first. In a minority all the more, as the
/// others may be lost, and this the last copy.
async fn refuse_member(socket: &Path) -> Result<(), CliError> {
    if lent::connect_to(socket).is_err() {
        return Ok(());
    }
    let client = Client::new(vec![Target::Admin(socket.to_owned())], None, None).context("prepare to ask the node")?;
    let deadline = Instant::now() + SILENCE_LIMIT;
    let status = loop {
        // one that does not answer is in nobody's service
        let Ok(status) = client.status().await else { return Ok(()) };
        let is_listed = status.nodes.iter().any(|node| node.name == status.me);
        if status.not_a_member.is_some() || !is_listed || status.nodes.len() < 2 {
            return Ok(());
        }
        if Instant::now() > deadline {
            break status;
        }
        sleep(Duration::from_millis(100)).await;
    };
    Err(CliError::Refused(format!(
        "{0} is a running member of a cluster of {1} nodes, which may need it for commits and elections. Nothing was \
         deleted. Run `hasup leave` here first. To delete it without that, stop hasup here first",
        status.me,
        status.nodes.len()
    )))
}

/// Removes hasup's own replication slots from a database that stays and that nobody runs: they would keep log for ever.
fn drop_slots(pgdata: &Path) -> Result<(), CliError> {
    let Ok(slots) = fs::read_dir(pgdata.join("pg_replslot")) else { return Ok(()) };
    let is_own = |name: &str| name.starts_with("hasup_n") || name.starts_with("hasup_s");
    for slot in slots.flatten().filter(|slot| is_own(&slot.file_name().to_string_lossy())) {
        fs::remove_dir_all(slot.path()).with_context(|| format!("delete {}", slot.path().display()))?;
    }
    Ok(())
}

/// Returns the folder for what an adoption replaced, beside the database that stays; none where nothing was replaced.
fn place_of_originals(config: &Config) -> Option<PathBuf> {
    let pgdata = &config.postgres.data_dir;
    let mut name = pgdata.file_name().unwrap_or_default().to_owned();
    name.push(".before-hasup");
    Layout::new(&config.data_dir).originals_dir().is_dir().then(|| pgdata.with_file_name(name))
}

/// Puts the files that an adoption replaced into `folder`.
fn keep_originals(data_dir: &Path, folder: &Path) -> Result<(), CliError> {
    let aside = Layout::new(data_dir).originals_dir();
    for entry in fs::read_dir(&aside).with_context(|| format!("list {}", aside.display()))? {
        let from = entry.with_context(|| format!("list {}", aside.display()))?.path();
        let to = folder.join(from.file_name().unwrap_or_default());
        let bytes = lent::read(&from).with_context(|| format!("read {}", from.display()))?;
        write_durably(&to, &bytes, 0o600).with_context(|| format!("write {}", to.display()))?;
    }
    Ok(())
}

/// Whether root has given `user` this folder, in one that is root's alone. Where the node says that its database is may be anywhere.
fn is_given_to(folder: &Path, user: Uid) -> bool {
    let is_theirs = fs::symlink_metadata(folder).is_ok_and(|found| found.is_dir() && found.uid() == user.as_raw());
    is_theirs && folder.parent().is_some_and(|parent| trusted::check(parent).is_ok())
}

fn is_within(path: &Path, folder: &Path) -> bool {
    path.canonicalize().ok().zip(folder.canonicalize().ok()).is_some_and(|(path, folder)| path.starts_with(folder))
}

/// Waits until nobody listens on `socket`: deleting a running node's files would leave a database nobody guards.
async fn wait_until_silent(socket: &Path) -> Result<(), CliError> {
    let deadline = Instant::now() + END_LIMIT;
    while lent::connect_to(socket).is_ok() {
        if Instant::now() > deadline {
            let text = format!(
                "a process still answers on {}. Nothing was deleted. Stop hasup and its guard, then try again",
                socket.display()
            );
            return Err(CliError::Failed(anyhow::Error::msg(text)));
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_advice_leads_back_to_a_command_that_sent_here() {
        assert!(how_to(Some(2), "n1").contains("`hasup leave` first"));
        for others in [Some(0), None] {
            // which `hasup leave` refuses on a node that is alone, stopped, or out already
            assert!(!how_to(others, "n1").contains("leave"), "{others:?}");
        }
    }

    #[test]
    fn a_database_that_stays_keeps_its_own_slots_alone() {
        let folder = tempfile::tempdir().unwrap();
        let slots = folder.path().join("pg_replslot");
        for name in ["hasup_n2", "hasup_n3", "hasup_s3", "backup"] {
            fs::create_dir_all(slots.join(name)).unwrap();
            fs::write(slots.join(name).join("state"), "x").unwrap();
        }
        drop_slots(folder.path()).unwrap();
        let left: Vec<_> = fs::read_dir(&slots).unwrap().map(|slot| slot.unwrap().file_name()).collect();
        assert_eq!(left, ["backup"]);
        drop_slots(&slots).unwrap();
    }

    #[test]
    fn what_an_adoption_replaced_is_put_beside_the_database_that_stays() {
        let folder = tempfile::tempdir().unwrap();
        let (data_dir, kept) = (folder.path().join("hasup"), folder.path().join("main.before-hasup"));
        fs::create_dir(&kept).unwrap();
        let aside = Layout::new(&data_dir).originals_dir();
        fs::create_dir_all(&aside).unwrap();
        fs::write(aside.join("postgresql.auto.conf"), "work_mem = '9MB'\n").unwrap();
        keep_originals(&data_dir, &kept).unwrap();
        assert_eq!(fs::read_to_string(kept.join("postgresql.auto.conf")).unwrap(), "work_mem = '9MB'\n");
    }
}
