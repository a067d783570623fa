//! The store's record of the declared roles and databases, and of the logins and passwords of roles.
//!
//! Each change is an *order* with a revision. The primary notes in the database which orders it has carried out, so
//! that its successor can complete those that a failover has interrupted or lost.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::roles::LoginInfo;
use hasup_ha::record::EventKind;
use hasup_net::tls::{ClusterSecret, SecretKeyring};
use hasup_postgres::{PgError, Postgres, password};
use hasup_roles::declaration::Declaration;
use hasup_roles::execute::applied_revisions;
use hasup_roles::logins::{self, Account, LoginOrder, login_names, role_of_login};
use hasup_roles::plan::RotatedLogins;
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;

/// The key-derivation context for encrypting the passwords. It must not change.
const ENCRYPTION_CONTEXT: &str = "hasup 2027 passwords of roles";

/// A password, and the one verifier that PostgreSQL ever gets for it. Another salt would break the pool's clients.
pub(crate) struct Credentials {
    pub(crate) password: Zeroizing<String>,
    pub(crate) verifier: String,
}

/// A name under which clients log in as a role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    pub(crate) name: String,
    /// The encrypted verifier and password, or `None` if this record does not know the password.
    encrypted: Option<String>,
}

impl Login {
    /// Returns the login `name` with `password`.
    pub(crate) fn new(cluster: &Cluster, name: &str, password: &str) -> Result<Self, ApiError> {
        let plain = Zeroizing::new(format!("{}\n{password}", password::new_verifier(password)));
        let encrypted = cluster.secret.current().encrypt(plain.as_bytes(), ENCRYPTION_CONTEXT);
        let encrypted = encrypted.map_err(|error| ApiError::new(ErrorCode::Internal, format_error_chain(&error)))?;
        Ok(Self { name: name.to_owned(), encrypted: Some(STANDARD.encode(encrypted)) })
    }

    pub(crate) fn without_password(name: &str) -> Self {
        Self { name: name.to_owned(), encrypted: None }
    }

    pub(crate) fn has_password(&self) -> bool {
        self.encrypted.is_some()
    }

    /// Decrypts the password, if the record has one.
    pub(crate) fn credentials(&self, cluster: &Cluster) -> Result<Option<Credentials>, ApiError> {
        let Some(encrypted) = &self.encrypted else { return Ok(None) };
        let decrypt = || {
            let plain = cluster.secret.keyring().decrypt(&STANDARD.decode(encrypted).ok()?, ENCRYPTION_CONTEXT).ok()?;
            let (verifier, password) = std::str::from_utf8(&plain).ok()?.split_once('\n')?;
            Some(Credentials { password: Zeroizing::new(password.to_owned()), verifier: verifier.to_owned() })
        };
        let message = || format!("{} cannot decrypt the password of {}", cluster.local_node.name, self.name);
        decrypt().map(Some).ok_or_else(|| ApiError::new(ErrorCode::Internal, message()))
    }

    /// Returns the file that holds the password on every node, if the record has one.
    pub(crate) fn password_file(&self, postgres: &Postgres) -> Option<PathBuf> {
        self.has_password().then(|| logins_dir(postgres).join(format!("{}.password", self.name)))
    }
}

/// Returns the directory with the password files of the logins.
pub(crate) fn logins_dir(postgres: &Postgres) -> PathBuf {
    postgres.layout().config_dir().join("logins")
}

/// The logins of one role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoleLogins {
    /// The revision of the latest order about these logins.
    pub(crate) revision: u64,
    pub(crate) current: Login,
    /// The login that also works while a rotation is not finished.
    pub(crate) former: Option<Login>,
    /// Whether all logins are disabled, as between the two steps of a rotation after a leak.
    pub(crate) is_suspended: bool,
    /// The Unix time at which each login was last disabled while clients may have used it.
    pub(crate) cut_off_at: BTreeMap<String, u64>,
}

impl RoleLogins {
    pub(crate) fn in_use(&self) -> impl Iterator<Item = &Login> {
        std::iter::once(&self.current).chain(&self.former).filter(|_| !self.is_suspended)
    }

    /// Returns the names under which nobody may log in as `role` any more.
    pub(crate) fn retired(&self, role: &str) -> Vec<String> {
        if self.current.name == role && !self.is_suspended {
            return Vec::new();
        }
        let names = login_names(role).into_iter().chain([role.to_owned()]);
        names.filter(|name| self.in_use().all(|login| login.name != *name)).collect()
    }

    /// Returns the logins of `role` that work in the database, with those of the known passwords that they accept.
    fn as_found_in(&self, cluster: &Cluster, role: &str, accounts: &BTreeMap<String, Account>) -> Self {
        let works = |name: &String| {
            let is_own = |account: &Account| name == role || role_of_login(account.comment.as_deref()) == Some(role);
            accounts.get(name).is_some_and(|account| account.can_log_in && is_own(account))
        };
        let mut names: Vec<String> = login_names(role).into_iter().chain([role.to_owned()]).filter(works).collect();
        // The role itself can only be the former login. Of the other two, the known one stays current.
        names.sort_by_key(|name| (name == role, *name != self.current.name));

        let with_known_password = |name: String| {
            let is_accepted = |login: &&Login| {
                let verifier = login.credentials(cluster).ok().flatten().map(|it| it.verifier);
                login.name == name && verifier == accounts[&name].verifier
            };
            let encrypted = self.in_use().find(is_accepted).and_then(|login| login.encrypted.clone());
            Login { name, encrypted }
        };
        let mut working = names.into_iter().map(with_known_password);
        match working.next() {
            Some(current) => Self { current, former: working.next(), is_suspended: false, ..self.clone() },
            None => Self { current: Login::without_password(&self.current.name), former: None, ..self.clone() },
        }
    }

    /// Describes the logins of `role` for the API.
    pub(crate) fn describe(&self, role: &str, postgres: &Postgres) -> LoginInfo {
        LoginInfo {
            role: role.to_owned(),
            login: self.current.name.clone(),
            password_file: self.current.password_file(postgres).map(|path| path.display().to_string()),
            former: self.former.as_ref().map(|former| former.name.clone()),
        }
    }
}

/// The declared roles and databases, and the logins of roles, which need not be declared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolesRecord {
    /// The revision of the latest order.
    pub(crate) revision: u64,
    pub(crate) declaration: Declaration,
    /// The revision of the latest order for each entry of the declaration.
    pub(crate) ordered: BTreeMap<String, u64>,
    /// The id of the last in-place restore before those orders. After another, none of them is resumed.
    pub(crate) restore: u64,
    pub(crate) logins: BTreeMap<String, RoleLogins>,
}

impl StoredRecord for RolesRecord {
    const NAME: &'static str = "postgres.roles";
}

impl RolesRecord {
    pub(crate) fn of(state: &ReplicatedState) -> Result<Self, UnreadableRecord> {
        Ok(state.record()?.unwrap_or_default())
    }

    /// Returns the logins of `role`. Without an entry, the role itself is the only one.
    pub(crate) fn logins_of(&self, role: &str) -> RoleLogins {
        let own = || RoleLogins { current: Login::without_password(role), ..RoleLogins::default() };
        self.logins.get(role).cloned().unwrap_or_else(own)
    }

    /// Returns the names of the logins in use, for each role that has been rotated.
    pub(crate) fn rotated(&self) -> RotatedLogins {
        let rotated = self.logins.iter().filter(|(role, logins)| !logins.retired(role).is_empty());
        rotated.map(|(role, logins)| (role.clone(), logins.in_use().map(|it| it.name.clone()).collect())).collect()
    }

    /// Returns the record for a cluster that is restored from a backup. It has no orders to resume, and no passwords, as
    /// that cluster could not decrypt them.
    pub(crate) fn for_backup(mut self) -> Self {
        self.ordered.clear();
        for logins in self.logins.values_mut() {
            // The restored database decides which logins are in use.
            logins.revision = 0;
            logins.current.encrypted = None;
            logins.former.iter_mut().for_each(|former| former.encrypted = None);
        }
        self
    }

    /// Returns this record with its passwords decrypted with `from` and encrypted with `to`.
    pub(crate) fn reencrypted(mut self, from: &SecretKeyring, to: &ClusterSecret) -> Self {
        let reencrypt = |text: &String| {
            let plain = from.decrypt(&STANDARD.decode(text).ok()?, ENCRYPTION_CONTEXT).ok()?;
            to.encrypt(&plain, ENCRYPTION_CONTEXT).ok()
        };
        let logins = self.logins.values_mut().flat_map(|it| std::iter::once(&mut it.current).chain(&mut it.former));
        // The status already reports a password that cannot be decrypted.
        for text in logins.filter_map(|login| login.encrypted.as_mut()) {
            if let Some(encrypted) = reencrypt(text) {
                *text = STANDARD.encode(encrypted);
            }
        }
        self
    }

    /// Returns the revision for the next order. After `hasup recover`, the database may know later ones than the store.
    pub(crate) async fn next_revision(&self, postgres: &Postgres) -> Result<u64, ApiError> {
        let applied = applied_revisions(postgres).await.map_err(unavailable)?;
        Ok(applied.into_values().fold(self.revision, u64::max) + 1)
    }

    /// Stores this record in place of `old`, and adds `fact` to the history.
    pub(crate) async fn replace(&self, cluster: &Cluster, old: &Self, fact: String) -> Result<(), ApiError> {
        let change = |stored: Option<Self>| {
            if stored.unwrap_or_default() == *old {
                return Ok(Some(self.clone()));
            }
            Err(ApiError::new(ErrorCode::Conflict, "The roles were changed at the same time. Run the command again"))
        };
        let event = cluster.setting_change_event(
            EventKind::OptionsChanged,
            vec![fact],
            "database roles or passwords change".to_owned(),
        );
        cluster.update_record(change, event).await
    }

    /// Makes the primary's logins of `role` agree with this record. Returns `false` if it has no such role.
    pub(crate) async fn carry_out_logins(
        &self,
        cluster: &Cluster,
        postgres: &Postgres,
        role: &str,
    ) -> Result<bool, ApiError> {
        let logins = self.logins_of(role);
        let mut verifiers = Vec::new();
        for login in logins.in_use() {
            verifiers.push((login.name.as_str(), login.credentials(cluster)?.map(|it| it.verifier)));
        }
        let order = LoginOrder {
            role,
            revision: logins.revision,
            in_use: verifiers.iter().map(|(name, verifier)| (*name, verifier.as_deref())).collect(),
            retired: logins.retired(role),
            is_barred: self.declaration.roles.get(role).is_some_and(|role| role.login == Some(false)),
        };
        logins::carry_out(postgres, &order).await.map_err(|error| {
            let message = format!("The logins of {role} may not have been changed: {}", format_error_chain(&error));
            ApiError::new(ErrorCode::Unknown, message)
        })
    }

    /// Reads the record, after taking over the logins of each role for which the primary has a later order.
    ///
    /// That happens if the active node dies during a rotation, if `hasup recover` continues with an outdated store, and in
    /// a restored cluster. Acting on the record would then enable a retired login, or disable the working one.
    pub(crate) async fn read_current(cluster: &Cluster, postgres: &Postgres) -> Result<Self, ApiError> {
        let old = Self::of(&*cluster.store.read().await?)?;
        let applied = applied_revisions(postgres).await.map_err(unavailable)?;
        let of_database = applied.iter().filter_map(|(subject, at)| Some((logins::role_of_subject(subject)?, *at)));
        let mut outdated: BTreeMap<&str, u64> =
            of_database.filter(|(role, at)| *at > old.logins_of(role).revision).collect();
        for (role, _) in old.logins.iter().filter(|(_, logins)| logins.revision == 0) {
            outdated.entry(role).or_default();
        }
        if outdated.is_empty() {
            return Ok(old);
        }

        let accounts =
            logins::read_accounts(postgres, &Vec::from_iter(outdated.keys().copied())).await.map_err(unavailable)?;
        let mut record = old.clone();
        for (role, revision) in outdated.into_iter().filter(|(role, _)| accounts.contains_key(*role)) {
            let found = old.logins_of(role).as_found_in(cluster, role, &accounts);
            record.logins.insert(role.to_owned(), RoleLogins { revision, ..found });
            record.revision = record.revision.max(revision);
        }
        if record != old {
            record.replace(cluster, &old, "the database has other logins than the store".to_owned()).await?;
        }
        Ok(record)
    }

    /// Carries out the orders about logins that the primary lacks. Unlike the declaration, they also apply after a
    /// restore: clients have the current passwords, and an earlier one may have leaked.
    pub(crate) async fn resume_logins(&self, cluster: &Cluster, postgres: &Postgres) -> Result<(), ApiError> {
        if self.logins.is_empty() {
            return Ok(());
        }
        let applied = applied_revisions(postgres).await.map_err(unavailable)?;
        let mut result = Ok(());
        for (role, order) in &self.logins {
            if applied.get(&logins::subject(role)).copied().unwrap_or(0) < order.revision {
                result = result.and(self.carry_out_logins(cluster, postgres, role).await.map(drop));
            }
        }
        result
    }
}

/// Returns the error for a query of the primary that has failed.
pub(crate) fn unavailable(error: PgError) -> ApiError {
    let message = format!("The active node could not query PostgreSQL: {}. Try again", format_error_chain(&error));
    ApiError::new(ErrorCode::Unavailable, message)
}

/// Encrypts the passwords with the current cluster secret.
pub(crate) async fn reencrypt_passwords(cluster: &Cluster) -> Result<(), ApiError> {
    if cluster.store.state().record_index::<RolesRecord>() == 0 {
        return Ok(());
    }
    let keyring = cluster.secret.keyring();
    let change = |record: RolesRecord| record.reencrypted(&keyring, &keyring.current);
    cluster.update_record(|stored: Option<RolesRecord>| Ok(stored.map(change)), None).await
}
