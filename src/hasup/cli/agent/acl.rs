//! ACL settings of `hasup agent`, under the key names of all Consul releases.

use hasup_base::config::Secret;
use hasup_consul::{AclMode, AclSettings};

use super::{CliError, RemainingSettings, usage_error};

/// Extracts the ACL settings from the agent's configuration.
pub(super) fn take_acl_settings(taken: &mut RemainingSettings, datacenter: &str) -> Result<AclSettings, CliError> {
    let is_enabled = taken.take_bool("acl.enabled")?;
    // Before Consul 1.4, setting `acl_datacenter` enabled ACLs.
    let legacy = taken.take_string("acl_datacenter")?;
    let is_enabled = legacy.is_some() || is_enabled;
    let primary = taken.take_string("primary_datacenter")?.or(legacy);
    if let Some(primary) = primary.filter(|primary| is_enabled && !primary.eq_ignore_ascii_case(datacenter)) {
        return Err(usage_error(format!(
            "the tokens are kept in the datacenter {primary:?}, which `hasup agent` cannot query: any client could \
             bootstrap new ones here. Nothing was started. Set `primary_datacenter` to {datacenter:?}"
        )));
    }
    let policy = take_first_present_setting(taken, &["acl.default_policy", "acl_default_policy"])?;
    let mode = match policy.as_deref().map(str::to_ascii_lowercase).as_deref() {
        _ if !is_enabled => AclMode::Off,
        None | Some("allow") => AclMode::Allow,
        Some("deny") => AclMode::Deny,
        Some(other) => {
            return Err(usage_error(format!("acl.default_policy = {other:?} is not valid: use \"allow\" or \"deny\"")));
        }
    };
    let asks_for_list =
        taken.take_bool("acl.enable_key_list_policy")? | taken.take_bool("acl_enable_key_list_policy")?;
    let mut secret = |names: &[&str]| Ok::<_, CliError>(take_first_present_setting(taken, names)?.map(Secret::new));
    let settings = AclSettings {
        mode,
        enforces_key_list_policy: asks_for_list,
        management: secret(&["acl.tokens.initial_management", "acl.tokens.master", "acl_master_token"])?,
        default_token: secret(&["acl.tokens.default", "acl_token"])?,
        dns_token: secret(&["acl.tokens.dns"])?,
        recovery: secret(&["acl.tokens.agent_recovery", "acl.tokens.agent_master", "acl_agent_master_token"])?,
        ..AclSettings::default()
    };
    // The agent's own operations need no token in hasup.
    take_first_present_setting(
        taken,
        &["acl.tokens.agent", "acl_agent_token", "acl.tokens.replication", "acl_replication_token"],
    )?;
    Ok(settings)
}

/// Removes all settings in `names` and returns the value of the first that is set.
pub(super) fn take_first_present_setting(
    taken: &mut RemainingSettings,
    names: &[&str],
) -> Result<Option<String>, CliError> {
    let found = names.iter().map(|name| taken.take_string(name)).collect::<Result<Vec<_>, _>>()?;
    Ok(found.into_iter().flatten().next())
}

#[cfg(test)]
mod tests {
    use super::super::tests::with_file;
    use super::*;

    #[test]
    fn acl_settings_of_all_consul_releases_are_parsed() {
        for (text, mode) in [
            (
                r#"{"acl":{"enabled":true,"default_policy":"deny","tokens":{"master":"m","default":"d","agent":"a"}}}"#,
                AclMode::Deny,
            ),
            (r#"{"acl":{"enabled":true,"tokens":{"initial_management":"m","default":"d"}}}"#, AclMode::Allow),
            (
                r#"{"acl_datacenter":"dc1","acl_default_policy":"DENY","acl_master_token":"m","acl_token":"d"}"#,
                AclMode::Deny,
            ),
            (
                r#"{"acl":[{"enabled":false,"default_policy":"deny","tokens":{"master":"m","default":"d"}}]}"#,
                AclMode::Off,
            ),
        ] {
            let agent = with_file(text).unwrap();
            let acl = &agent.options.acl;
            assert_eq!((acl.mode, agent.ignored.len()), (mode, 0), "{text}");
            assert_eq!([&acl.management, &acl.default_token], [&Some(Secret::new("m")), &Some(Secret::new("d"))]);
            assert!(!format!("{agent:?}").contains("\"m\""), "a secret is printed");
        }
        let refused = with_file(r#"{"acl":{"enabled":true,"default_policy":"maybe"}}"#).unwrap_err();
        assert!(refused.contains("allow"), "{refused}");
    }
}
