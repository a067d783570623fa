//! Finds the programs for a backup of another major version than the node's.

use hasup_postgres::PostgresPrograms;

use super::RestoreError;

/// Returns the programs of the version `major`, or the node's `own` if that is `None`. Looks beside `own` first, as
/// `postgres.bin_dir` may have led there.
pub async fn find(own: &PostgresPrograms, major: Option<u32>) -> Result<PostgresPrograms, RestoreError> {
    let Some(major) = major.filter(|major| *major != own.major) else { return Ok(own.clone()) };

    let bin_dir = own.bin_dir.clone();
    let search = move || {
        let mut places = [Some(bin_dir.as_path()), None].into_iter();
        places.find_map(|place| PostgresPrograms::find(place, Some(major)).ok())
    };
    tokio::task::spawn_blocking(search).await.ok().flatten().ok_or(RestoreError::NoPrograms(major))
}
