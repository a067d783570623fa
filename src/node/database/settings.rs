//! Validation of the settings that PostgreSQL would use at its next start. The running server keeps its earlier
//! settings until it is stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::types::BootTime;
use hasup_postgres::Postgres;
use hasup_postgres::config::validate::{RejectedSetting, effective_startup_settings, validate_settings};
use hasup_postgres::requirements::PreloadFiles;
use parking_lot::Mutex;

use crate::cluster::errors::format_error_chain;

/// The time for which a successful validation of PostgreSQL's start settings is cached. It is limited because a locale,
/// or a dependency of a library, may be removed.
const VALIDATION_CACHE_TTL: Duration = Duration::from_secs(300);

#[derive(Debug)]
struct SettingsValidation {
    at: BootTime,
    settings: BTreeMap<String, String>,
    libraries: PreloadFiles,
    refused: Vec<RejectedSetting>,
}

/// Validates PostgreSQL's start settings, and caches the last result.
pub(crate) struct PostgresStartSettingsValidator {
    postgres: Arc<Postgres>,
    last_validation: Mutex<Option<SettingsValidation>>,
}

impl PostgresStartSettingsValidator {
    pub(super) fn new(postgres: Arc<Postgres>) -> Self {
        Self { postgres, last_validation: Mutex::default() }
    }

    /// Returns whether the last validation found settings that PostgreSQL rejects.
    pub(crate) fn has_rejected_settings(&self) -> bool {
        self.last_validation.lock().as_ref().is_some_and(|answer| !answer.refused.is_empty())
    }

    /// Returns PostgreSQL's messages about the settings that it rejected in the last validation.
    pub(super) fn rejected_settings_messages(&self) -> Vec<String> {
        let known = self.last_validation.lock();
        known.iter().flat_map(|answer| &answer.refused).map(ToString::to_string).collect()
    }

    /// Validates the current settings and returns those with which PostgreSQL would not start. Only success is cached:
    /// the validation is skipped if the same settings were recently accepted with the same library files.
    pub(crate) async fn rejected_settings(&self) -> Vec<RejectedSetting> {
        let settings = effective_startup_settings(self.postgres.layout(), self.postgres.settings(), None);
        let libraries = PreloadFiles::inspect(self.postgres.programs(), &settings);
        let is_known = self.last_validation.lock().as_ref().is_some_and(|answer| {
            answer.refused.is_empty()
                && answer.settings == settings
                && answer.libraries == libraries
                && boot_now().since(answer.at) < VALIDATION_CACHE_TTL
        });
        if is_known { Vec::new() } else { self.validate_start_settings(settings).await }
    }

    /// Validates the current settings, bypassing the cache, and returns those with which PostgreSQL would not start.
    pub(crate) async fn find_rejected_settings_uncached(&self) -> Vec<RejectedSetting> {
        self.validate_start_settings(effective_startup_settings(self.postgres.layout(), self.postgres.settings(), None))
            .await
    }

    async fn validate_start_settings(&self, settings: BTreeMap<String, String>) -> Vec<RejectedSetting> {
        // This comes first, so that a file that changes during the validation causes another one.
        let libraries = PreloadFiles::inspect(self.postgres.programs(), &settings);
        let refused =
            validate_settings(self.postgres.programs(), self.postgres.layout(), &settings).await.unwrap_or_else(|error| {
                // The next start reports what is wrong.
                tracing::debug!(error = %format_error_chain(&error), "could not check whether PostgreSQL accepts its settings");
                Vec::new()
            });
        let answer = SettingsValidation { at: boot_now(), settings, libraries, refused: refused.clone() };
        *self.last_validation.lock() = Some(answer);
        refused
    }
}
