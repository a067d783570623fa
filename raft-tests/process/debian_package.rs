//! Tests that installing, upgrading, removing and purging the Debian package never touches a node's data. They run the
//! real dpkg in a copy-on-write overlay of this machine, with a stub `systemctl` that only prints its arguments.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use raft_tests::program::{hasup_binary, namespace_skip_reason, skip};

/// A shell script that mounts a writable overlay of this machine's root at `$0/root`, and runs the script from standard
/// input in a chroot there.
const OVERLAY_SCRIPT: &str = r#"
set -e
mount -t tmpfs tmpfs "$0"
mkdir "$0/upper" "$0/work" "$0/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$0/upper,workdir=$0/work" "$0/root" || { echo NO OVERLAY; exit; }
mount -t tmpfs tmpfs "$0/root/run"
mount --bind /dev "$0/root/dev"
cat >"$0/root/hasup.deb" <"$1"
exec chroot "$0/root" bash -s
"#;

/// The shell prelude of every scenario. Its stub `systemctl` reports a unit as active or enabled if `/run/is-active` or
/// `/run/is-enabled` exists.
const SCENARIO_PRELUDE: &str = r#"
set -e
export PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C DEBIAN_FRONTEND=noninteractive
units=/etc/systemd/system
mkdir -p /run/systemd/system /etc/hasup /var/lib/hasup $units/multi-user.target.wants
rm -f /usr/bin/systemctl
# Otherwise each installation indexes all manual pages of the machine.
rm -f /var/lib/man-db/auto-update
cat >/usr/bin/systemctl <<'E'
#!/bin/sh
[ "$1" != --quiet ] || shift
case $1 in
    is-active|is-enabled) [ -e "/run/$1" ] ;;
    *) echo "systemctl $*" ;;
esac
E
chmod 755 /usr/bin/systemctl
# what it depends on is told by its fields, and may be missing where tests run
dpkg() { command dpkg --force-depends "$@" 2>/dev/null | grep -vE '^(Selecting|Preparing|\(Reading|Processing)'; }
"#;

/// Builds the Debian package in `folder` and returns its path. To keep it small, it contains a wrapper script in place of the
/// hasup binary.
fn package(folder: &Path) -> PathBuf {
    let program = folder.join("hasup");
    fs::write(
        &program,
        format!("#!/bin/sh\n# as if built with GLIBC_2.34\nexec {} \"$@\"\n", hasup_binary().display()),
    )
    .unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/package");
    let output = Command::new(script).arg("--binary").arg(&program).arg("--folder").arg(folder).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    PathBuf::from(String::from_utf8(output.stdout).unwrap().trim())
}

fn dpkg_skip_reason() -> Option<String> {
    fs::metadata("/var/lib/dpkg/status").is_err().then(|| "this is no Debian".to_owned())
}

/// Runs `script` in an overlay that has the package at `/hasup.deb`, and returns its output. Returns `None` if this
/// machine cannot create the overlay.
fn run_in_overlay(test: &str, script: &str) -> Option<String> {
    if let Some(why) = namespace_skip_reason().or_else(dpkg_skip_reason) {
        skip(test, &why);
        return None;
    }
    let folder = tempfile::tempdir().unwrap();
    let (view, text) = (folder.path().join("view"), folder.path().join("script"));
    fs::create_dir(&view).unwrap();
    fs::write(&text, format!("{SCENARIO_PRELUDE}{script}")).unwrap();
    let mut unshare = Command::new("unshare");
    unshare
        .args(["--mount", "--propagation", "private", "bash", "-c", OVERLAY_SCRIPT])
        .arg(&view)
        .arg(package(folder.path()));
    let output = unshare.stdin(fs::File::open(&text).unwrap()).output().unwrap();
    let told = String::from_utf8(output.stdout).unwrap();
    if told.contains("NO OVERLAY") {
        skip(test, "no overlay file system here");
        return None;
    }
    assert!(output.status.success(), "{told}\n{}", String::from_utf8_lossy(&output.stderr));
    Some(told)
}

#[test]
fn package_contains_units_man_pages_completions_and_examples() {
    if let Some(why) = dpkg_skip_reason() {
        return skip("package_contains_units_man_pages_completions_and_examples", &why);
    }
    let dir = tempfile::tempdir().unwrap();
    let package = package(dir.path());
    let told = |words: &[&str]| {
        let output = Command::new("dpkg-deb").args(words).arg(&package).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let fields = told(&["--field"]);
    let version = Command::new(hasup_binary()).arg("--version").output().unwrap();
    let version = String::from_utf8(version.stdout).unwrap().replace("hasup ", "Version: ");
    assert!(fields.contains(&version), "{fields}");
    assert!(
        !fields.contains("postgresql-common") && fields.contains("Recommends: postgresql-15 | postgresql-17"),
        "{fields}"
    );
    let files = told(&["--contents"]);
    for (mode, file) in [
        ("-rwxr-xr-x", "./usr/bin/hasup"),
        ("-rw-r--r--", "./usr/lib/systemd/system/hasup.service"),
        ("-rw-r--r--", "./usr/lib/systemd/system/hasup-guard.service"),
        ("-rw-r--r--", "./usr/lib/systemd/system/hasup-root.service"),
        ("-rw-r--r--", "./usr/share/man/man1/hasup.1.gz"),
        ("-rw-r--r--", "./usr/share/man/man1/hasup-token-create.1.gz"),
        ("-rw-r--r--", "./usr/share/bash-completion/completions/hasup"),
        ("-rw-r--r--", "./usr/share/zsh/vendor-completions/_hasup"),
        ("-rw-r--r--", "./usr/share/fish/vendor_completions.d/hasup.fish"),
    ] {
        let is_there = |line: &str| line.starts_with(&format!("{mode} root/root ")) && line.ends_with(file);
        assert!(files.lines().any(is_there), "{mode} {file} is missing in {files}");
    }
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src/manual");
    for page in fs::read_dir(manual).unwrap() {
        let page = fs::read_to_string(page.unwrap().path()).unwrap();
        for rest in page.split("examples/").skip(1) {
            let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
            let name = rest.split(|letter| !is_of_name(letter)).next().unwrap().trim_end_matches('.');
            assert!(files.contains(&format!("/examples/{name}")), "the manual names examples/{name}: {files}");
        }
    }
}

#[test]
fn upgrade_restarts_only_the_daemon_and_replaces_generated_units() {
    let name = "upgrade_restarts_only_the_daemon_and_replaces_generated_units";
    // Simulate a node that `hasup start` set up without a package. The guard's unit runs as a different user.
    let script = r##"
mark="# Written when this machine's node began; \`hasup destroy\` removes it."
printf '%s\n' "$mark" '[Service]' 'ExecStart=/opt/hasup run' User=postgres Group=postgres >$units/hasup.service
printf '%s\n' "$mark" '[Service]' 'ExecStart=/opt/hasup guard' User=pg Group=pg >$units/hasup-guard.service
ln -s $units/hasup.service $units/multi-user.target.wants/hasup.service
touch /run/is-active /run/is-enabled
# what the node's user controls: a link that root must not follow
ln -s /etc/shadow /var/lib/hasup/identity.json
chmod 700 /var/lib/hasup
chown -h daemon /var/lib/hasup /var/lib/hasup/identity.json
look() { stat --format '%A %U %n' /var/lib/hasup /var/lib/hasup/identity.json /etc/shadow; }
look >/before
dpkg --install /hasup.deb
ls $units | grep -x 'hasup.*\.service'
grep ExecStart $units/hasup-guard.service
look | cmp - /before && echo untouched
echo AGAIN
dpkg --install /hasup.deb
rm /run/is-active
echo STOPPED
dpkg --install /hasup.deb
"##;
    let Some(told) = run_in_overlay(name, script) else { return };
    let (first, rest) = told.split_once("AGAIN").unwrap();
    let (again, stopped) = rest.split_once("STOPPED").unwrap();
    let calls = |text: &str| {
        let calls = text.lines().filter_map(|line| line.strip_prefix("systemctl "));
        calls.map(str::to_owned).collect::<Vec<_>>().join("; ")
    };
    assert_eq!(
        calls(first),
        "reenable hasup.service; daemon-reload; enable --now hasup-root.service; restart hasup.service",
        "{told}"
    );
    assert!(first.contains("\nhasup-guard.service\nExecStart=/usr/bin/hasup guard\nuntouched\n"), "{told}");
    assert_eq!(calls(again), "daemon-reload; enable --now hasup-root.service; restart hasup.service", "{told}");
    assert_eq!(calls(stopped), "daemon-reload", "a node that is stopped for maintenance stays stopped: {told}");
    assert!(stopped.contains("systemctl start hasup"), "{told}");
}

#[test]
fn upgrade_keeps_the_units_of_a_node_without_postgres() {
    let name = "upgrade_keeps_the_units_of_a_node_without_postgres";
    let script = r##"
mark="# Written when this machine's node began; \`hasup destroy\` removes it."
printf '%s\n' "$mark" '[Service]' 'ExecStart=/opt/hasup run' User=postgres Group=postgres >$units/hasup.service
printf '%s\n' "$mark" '[Service]' 'ExecStart=/bin/true' >$units/hasup-guard.service
dpkg --install /hasup.deb
grep -h ExecStart $units/hasup.service $units/hasup-guard.service
"##;
    let Some(output) = run_in_overlay(name, script) else { return };
    assert!(output.contains("ExecStart=/usr/bin/hasup run\nExecStart=/bin/true\n"), "{output}");
}

#[test]
fn package_removal_stops_the_node_and_purge_keeps_its_data() {
    let name = "package_removal_stops_the_node_and_purge_keeps_its_data";
    let script = r#"
dpkg --install /hasup.deb
touch /run/is-enabled /var/lib/hasup/database /etc/hasup/hasup.toml
echo postgresql.service >/etc/hasup/masked-units
ln -sf /dev/null $units/postgresql.service
ln -s /usr/lib/systemd/system/hasup.service $units/multi-user.target.wants/hasup.service
echo REMOVED
dpkg --remove hasup
ls /var/lib/hasup /etc/hasup
echo PURGED
dpkg --purge hasup
ls /var/lib/hasup /etc/hasup
ls $units/postgresql.service $units/multi-user.target.wants/hasup.service 2>&1 | grep -c 'No such file'
echo EMPTY
dpkg --install /hasup.deb >/dev/null
rm /var/lib/hasup/database /run/is-enabled
dpkg --purge hasup
ls -d /var/lib/hasup /etc/hasup 2>&1 | grep -c 'No such file'
"#;
    let Some(told) = run_in_overlay(name, script) else { return };
    let (installed, rest) = told.split_once("REMOVED").unwrap();
    let calls = installed.lines().filter(|line| line.starts_with("systemctl"));
    assert_eq!(calls.collect::<Vec<_>>(), ["systemctl daemon-reload"], "there is no node to start yet: {told}");
    let (removed, rest) = rest.split_once("PURGED").unwrap();
    let (purged, empty) = rest.split_once("EMPTY").unwrap();
    let guard = removed.find("systemctl stop hasup-guard.service hasup-root.service").unwrap();
    assert!(removed.find("systemctl stop hasup.service").unwrap() < guard, "the daemon hands over first: {told}");
    assert!(removed.contains("hasup nodes remove") && removed.contains("\nmasked-units\n"), "{told}");
    assert!(purged.contains("rm -r /var/lib/hasup /etc/hasup"), "{told}");
    assert!(purged.contains("\ndatabase\n") && purged.contains("\nhasup.toml\n"), "{told}");
    assert!(!purged.contains("\nmasked-units\n") && purged.contains("\n2\n"), "{told}");
    assert!(empty.contains("Deleting /etc/hasup") && empty.contains("\n2\n"), "{told}");
}

#[test]
#[ignore = "full"]
fn upgrade_makes_the_settings_readable_before_restarting_the_daemon() {
    let name = "upgrade_makes_the_settings_readable_before_restarting_the_daemon";
    if let Some(why) = raft_tests::program::postgres_skip_reason() {
        return skip(name, &why);
    }
    let script = r##"
touch /run/is-active
config=/etc/hasup/hasup.toml
upgrade() {
    chmod 700 /etc/hasup
    command dpkg --force-depends --install /hasup.deb >/out 2>&1
    echo "$1: $(stat -c '%a %G' /etc/hasup $config | xargs), restarts: $(grep -c '^systemctl restart' /out)"
    rm $config
}
umask 077
echo "# Written when this machine's node began" >$config
upgrade written
echo 'log.level = "info"' >$config
upgrade edited
echo >/secret
ln -s /secret $config
upgrade linked
stat -c '%a %G' /secret
echo 'node_name = "n3"' >$config
mkdir /run/hasup
touch /run/hasup/n4.sock
upgrade misnamed
grep -c 'Set node_name' /out
"##;
    let Some(told) = run_in_overlay(name, script) else { return };
    assert_eq!(
        told.lines().collect::<Vec<_>>(),
        [
            "written: 755 root 644 root, restarts: 1",
            "edited: 755 root 640 postgres, restarts: 1",
            "linked: 755 root 777 root, restarts: 0",
            "600 root",
            "misnamed: 755 root 640 postgres, restarts: 0",
            "1",
        ]
    );
}
