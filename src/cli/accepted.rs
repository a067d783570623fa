//! Whether PostgreSQL accepts the settings that it is to start with on this machine: asked before anything is started or stopped.

use super::local::{Local, owner};
use super::{CliError, rights};
use crate::app;
use crate::config::Effective;
use crate::postgres::adopt::Adoption;
use crate::postgres::trial::RefusedSetting;

/// The setting of the node file that has settings of PostgreSQL.
const KEY: &str = "postgres.settings";

/// Fails where PostgreSQL does not accept a setting, and names all of them. `adoption` is the database that the node is to adopt.
///
/// Where PostgreSQL cannot be asked, that is only said: what keeps it from starting is told by the start.
pub(super) fn require(local: &Local, adoption: Option<&Adoption>) -> Result<(), CliError> {
    owner(&local.config)?;
    match rights::wait(|| app::refused_settings(&local.config, adoption)) {
        Ok(refused) if refused.is_empty() => Ok(()),
        Ok(refused) => {
            let files = adoption.map_or(&local.config.postgres.data_dir, |adoption| &adoption.pgdata);
            let others = format!("postgresql.conf of {}", files.display());
            Err(CliError::Usage(told(&refused, &local.effective, &local.config.postgres.settings, &others)))
        }
        Err(error) => {
            // nobody is left to tell when the terminal is gone
            let _ = super::show::note(&format!("could not check PostgreSQL's settings: {error:#}"));
            Ok(())
        }
    }
}

/// Lists what is refused, each with its place: in the node file where `own` has it, else in `others`.
fn told(
    refused: &[RefusedSetting],
    effective: &[Effective],
    own: &std::collections::BTreeMap<String, String>,
    others: &str,
) -> String {
    let node_file = effective.iter().find(|effective| effective.key == KEY);
    let node_file = node_file.map_or_else(|| KEY.to_owned(), |effective| format!("{}: {KEY}", effective.origin));
    let count = match refused.len() {
        1 => "a setting".to_owned(),
        more => format!("{more} settings"),
    };
    let mut text = format!("PostgreSQL does not accept {count}, and would not start:");
    for setting in refused {
        let is_own = own.keys().any(|name| name.eq_ignore_ascii_case(&setting.name));
        text += &format!("\n  {}: {setting}", if is_own { &node_file } else { others });
    }
    text + "\nNothing was started or stopped. Correct the settings, then run `hasup config check`."
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Origin;

    #[test]
    fn each_refused_setting_is_told_with_its_place() {
        let refused = ["Wrk_mem", "jit"].map(|name| RefusedSetting { name: name.to_owned(), said: "no".to_owned() });
        let origin = Origin::File { name: "/etc/hasup/hasup.toml".to_owned(), line: 3 };
        let effective = Effective { key: KEY, value: String::new(), origin, instead_of: None };
        let own = [("wrk_mem".to_owned(), "1".to_owned())].into();
        let text = told(&refused, &[effective], &own, "postgresql.conf of /d");
        for line in
            ["\n  /etc/hasup/hasup.toml:3: postgres.settings: Wrk_mem: no\n", "\n  postgresql.conf of /d: jit: no\n"]
        {
            assert!(text.contains(line), "{text}");
        }
    }
}
