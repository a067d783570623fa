//! Tests on real servers of detecting the locales and libraries that databases require of a machine.

use std::fs;

use hasup_postgres::config::validate::data_dir_settings;
use hasup_postgres::loader::LoadChecker;
use hasup_postgres::requirements::{DatabaseRequirements, UnmetRequirement};
use hasup_postgres::{Postgres, PostgresLayout, PostgresPrograms, PostgresSetup, requirements};

use crate::fixture::{TEST_TIMEOUT, TestCluster, should_run};

/// A locale, library or setting that this machine lacks is reported with its database, both on a running server and
/// before a base backup. The test edits the catalog to look as if the database came from another machine.
#[tokio::test(flavor = "multi_thread")]
async fn missing_locales_and_libraries_are_reported_with_install_hints() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let needs = async || {
        let mut needs = DatabaseRequirements {
            settings: data_dir_settings(first.postgres.layout()),
            ..DatabaseRequirements::default()
        };
        for (name, locales) in requirements::database_locales(&first.postgres, TEST_TIMEOUT).await.unwrap() {
            needs.merge(&locales);
            needs.merge(&requirements::of_database(&first.postgres, &name, TEST_TIMEOUT).await.unwrap());
        }
        needs
    };
    let programs = PostgresPrograms::find(None, None).unwrap();
    let empty = PostgresLayout::new(cluster.folder.path().join("none"));
    let before_copy = async |needs: &DatabaseRequirements| {
        needs.unmet_before_base_backup(&programs, &empty, first.postgres.settings()).await.unwrap()
    };
    let loader = LoadChecker::default();
    let own = needs().await;
    assert!(own.libraries.contains_key("$libdir/plpgsql"), "{own:?}");
    assert_eq!(requirements::find_unmet(&first.postgres, &own, &loader, TEST_TIMEOUT).await.unwrap(), []);
    assert_eq!(before_copy(&own).await, []);

    let without_programs = Postgres::new(PostgresSetup {
        layout: first.postgres.layout().clone(),
        programs: PostgresPrograms { bin_dir: cluster.folder.path().join("removed"), ..programs.clone() },
        settings: first.postgres.settings().clone(),
    });
    let lacks = requirements::find_unmet(&without_programs, &own, &loader, TEST_TIMEOUT).await.unwrap();
    assert!(matches!(&lacks[..], [lack] if lack.message.contains("removed no longer has postgres, ")), "{lacks:?}");

    first.sql("create role shopper").await;
    first.sql("alter role shopper set session_preload_libraries = tcn, 'not installed'").await;
    let preloading = needs().await;
    assert!(preloading.libraries.contains_key("$libdir/tcn"), "{preloading:?}");
    let lacks = requirements::find_unmet(&first.postgres, &preloading, &loader, TEST_TIMEOUT).await.unwrap();
    assert_eq!(lacks.iter().map(|lack| lack.name.as_str()).collect::<Vec<_>>(), ["not installed"]);

    // A library without a directory may be in any directory of the search path.
    first.sql("alter role shopper set dynamic_library_path = '/nowhere:$libdir'").await;
    let missing_names = async || -> Vec<String> {
        let lacks = requirements::find_unmet(&first.postgres, &needs().await, &loader, TEST_TIMEOUT).await.unwrap();
        lacks.into_iter().map(|lack| lack.name).collect()
    };
    first.sql("alter database postgres set dynamic_library_path = '/nowhere'").await;
    first.sql("alter role shopper in database postgres set session_preload_libraries = tcn, elsewhere").await;
    assert_eq!(missing_names().await, ["elsewhere", "not installed"]);
    first.sql("alter role shopper in database postgres reset all").await;
    first.sql("alter database postgres reset dynamic_library_path").await;
    first.sql("alter role shopper set session_preload_libraries = ''").await;

    // An ordinary user must not be able to give a node an obstacle.
    first.sql("alter role shopper set local_preload_libraries = of_user").await;
    first.sql("create role admin superuser").await;
    first.sql("alter role admin set local_preload_libraries = of_superuser").await;
    assert_eq!(missing_names().await, ["of_superuser"]);
    first.sql("alter role admin reset local_preload_libraries").await;

    first.sql("create collation elsewhere (provider = libc, locale = 'C')").await;
    first.sql("create table names (name text collate elsewhere)").await;
    first.sql("update pg_collation set collcollate = 'xx_XX.UTF-8' where collname = 'elsewhere'").await;
    first.sql("create extension hstore").await;
    // No package provides this library, so it is missing on every machine.
    first.sql("update pg_proc set probin = '$libdir/nobodys_own' where probin like '%hstore'").await;
    let found = needs().await;
    let told = |lacks: &[UnmetRequirement], words: &[&str]| {
        let is_told = |lack: &UnmetRequirement| words.iter().all(|word| lack.message.contains(word));
        lacks.iter().find(|lack| is_told(lack)).unwrap_or_else(|| panic!("{words:?}: {lacks:?}")).prevents_start
    };
    for lacks in [
        requirements::find_unmet(&first.postgres, &found, &loader, TEST_TIMEOUT).await.unwrap(),
        before_copy(&found).await,
    ] {
        assert_eq!(lacks.len(), 2, "{lacks:?}");
        assert!(!told(&lacks, &["\"postgres\"", "xx_XX.UTF-8", "locales-all"]));
        assert!(!told(&lacks, &["\"postgres\"", "nobodys_own", "Install the package"]));
    }
    let conf = first.postgres.layout().pgdata.join("postgresql.conf");
    let text = fs::read_to_string(&conf).unwrap();
    fs::write(&conf, format!("{text}\nshared_preload_libraries = 'nobodys_own'\nlc_time = 'xx_XX.UTF-8'\n")).unwrap();
    let lacks = before_copy(&needs().await).await;
    assert!(told(&lacks, &["shared_preload_libraries", "nobodys_own"]) && told(&lacks, &["lc_time", "locale -a"]));
}
