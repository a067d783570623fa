//! Tests of the settings under which `hasup restore --database` runs the scripts of extensions and users' expressions.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use tempfile::NamedTempFile;

use crate::backup::enable_backups;
use crate::node::postgres_bin_dir;
use crate::restore::{begin, moment, restore, start_single_node};

/// Like that of `postgis_topology`, this script returns to the default `search_path`, and leaves that in the session.
const SCRIPT: &str = "\
do $$ begin execute 'set search_path = ' || (select reset_val from pg_settings where name = 'search_path'); end $$;
create table @extschema@.uses_another_extension (name citext);";

/// The objects of a database's owner, which depend on its settings.
const DATABASE: &str = "
set role shopper;
create table orders as select 'A'::types.citext as name;
create materialized view context as select current_setting('shop.region') as region, current_setting('timezone') as zone";

/// Installs an extension with `SCRIPT` until the returned files are dropped, and returns its name.
fn install_extension() -> (String, [NamedTempFile; 2]) {
    let version = postgres_bin_dir().parent().unwrap().file_name().unwrap().to_owned();
    let printed = Command::new(postgres_bin_dir().join("pg_config")).arg("--sharedir").output();
    let share = printed.map_or_else(
        |_| format!("/usr/share/postgresql/{}", version.display()),
        |output| String::from_utf8(output.stdout).unwrap().trim().to_owned(),
    );
    let name = format!("hasup_test_{}", std::process::id());
    let install = |suffix: &str, text: &str| {
        let mut builder = tempfile::Builder::new();
        builder.prefix(&name).rand_bytes(0).suffix(suffix);
        let mut file = builder.tempfile_in(format!("{share}/extension")).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o644)).unwrap();
        file
    };
    let files = [install(".control", "default_version = '1'\nrequires = 'citext'\n"), install("--1.sql", SCRIPT)];
    (name, files)
}

#[test]
#[ignore = "full"]
fn extensions_and_expressions_see_the_settings_of_their_database() {
    let Some(_slot) = begin("extensions_and_expressions_see_the_settings_of_their_database") else { return };
    let (extension, _files) = install_extension();
    let node = start_single_node(67);
    node.sql("create role shopper");
    node.sql("create database plain");
    node.sql_in("plain", &format!("create extension {extension} cascade"));
    node.sql("create database shop owner shopper");
    // The odd schema name must stay one value among the options of the superuser's connection.
    node.sql(
        "alter database shop set search_path = public, types, \"a\t-c\trole=shopper\"; \
         alter database shop set shop.region = 'north'; alter database shop set timezone = 'Asia/Tokyo'",
    );
    node.sql_in("shop", "create schema types authorization shopper; create extension citext schema types");
    node.sql_in("shop", &format!("create extension {extension}; {DATABASE}"));
    let _target = enable_backups(&node, &[]);
    let at = moment();

    for database in ["plain", "shop"] {
        restore(&node, &at, &["--database", database, "--as", &format!("{database}_copy"), "--json"]).json();
        assert_eq!(node.sql_in(&format!("{database}_copy"), "select count(*) from uses_another_extension"), "0");
    }
    assert_eq!(node.sql_in("shop_copy", "select * from orders, context where name = 'a'"), "A|north|Asia/Tokyo");
}
