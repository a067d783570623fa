//! Something that cannot be read is not treated as absent. A link to itself serves as the fault, as it stops root too.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use super::super::aside::list_or_delete_aside_files;
use super::super::index::IndexFile;
use super::aside::open_test_mirror;

#[test]
fn unreadable_index_is_not_replaced_by_an_empty_one() {
    let state = tempfile::tempdir().unwrap();
    let path = state.path().join("index");
    symlink(&path, &path).unwrap();
    assert!(IndexFile::open(&path).is_err());
}

#[test]
fn unreadable_marker_holds_deletions_and_unreadable_salvage_is_an_error() {
    let (files, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mirror = open_test_mirror(files.path(), state.path());
    let aside = state.path().join("aside").join(&mirror.declared.name);
    fs::create_dir_all(aside.parent().unwrap()).unwrap();
    for path in [mirror.places.index_path().with_extension("held"), aside] {
        symlink(&path, &path).unwrap();
    }
    assert_eq!((mirror.places.has_held_deletion(), list_or_delete_aside_files(&mirror, true).is_err()), (true, true));
}

#[test]
fn file_that_cannot_be_examined_is_not_deleted() {
    let (parent, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let files = parent.path().join("files");
    fs::create_dir(&files).unwrap();
    fs::write(files.join("a"), "a").unwrap();
    let mirror = open_test_mirror(&files, state.path());
    mirror.index_path(b"a", true);
    // A directory that others could replace is not opened.
    fs::set_permissions(parent.path(), fs::Permissions::from_mode(0o777)).unwrap();
    mirror.disk.close_cached_dirs();
    assert!(!mirror.is_gone(b"a"));
    assert!(mirror.remove_vanished(vec![b"a".to_vec()]).is_empty());
}
