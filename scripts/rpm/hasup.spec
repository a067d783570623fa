# scripts/package fills the build root, defines `package_version`, and appends the scriptlets from scripts/debian.
Name: hasup
Version: %{package_version}
Release: 1
Summary: Keeps a three-node PostgreSQL cluster running by itself
License: Apache-2.0
# rpmbuild adds the libraries and symbol versions that the program needs.
Requires: dbus shadow-utils util-linux
Requires(post): coreutils findutils grep sed util-linux
# Not recommended, as dnf would then choose the version: Red Hat's default, 13 in release 9, is too old.
Suggests: postgresql-server postgresql-contrib pgbackrest pgbouncer openssh-clients

# Package the files as they are, in the same way on every build system.
%global __os_install_post %{nil}
%global __requires_exclude_from ^/usr/share/
%global _build_id_links none
%global _binary_filedigest_algorithm 8
%global _binary_payload w3.zstdio
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1

%description
hasup forms the cluster, replicates the database and decides which node takes
writes. When a machine dies, hangs or is cut off, another one takes over within
seconds, and no acknowledged row is lost. "hasup manual" shows the manual.

%files
/usr/bin/hasup
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/hasup
/usr/share/fish/vendor_completions.d/hasup.fish
/usr/share/zsh/site-functions/_hasup
%doc /usr/share/doc/hasup
%doc /usr/share/man/man1/*
%license /usr/share/licenses/hasup
