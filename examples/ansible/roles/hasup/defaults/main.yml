---
# A variable with a null or empty default has no effect until you set it. The role leaves alone what is not listed here.

# The inventory group with all machines of the cluster. A new cluster starts on its first host.
hasup_group: hasup
# Required: the package that scripts/package has built, on the machine that runs Ansible. A newer one is an upgrade.
hasup_package: null
# The packages with PostgreSQL. A witness needs only postgresql-common.
hasup_postgres_packages: [postgresql]
# The wiped hosts that are to replace their lost nodes. Give it for one run: -e hasup_replace=db1
hasup_replace: []
# Seconds to wait for a node to start, or for the cluster to become healthy. A base backup has no timeout.
hasup_timeout: 600

# The node file, /etc/hasup/hasup.toml. A change restarts the nodes one at a time.
hasup_node_name: "{{ inventory_hostname_short }}"
hasup_host_ip: "{{ ansible_host | default(inventory_hostname) }}"
# The rack, room or availability zone of the host. See also `durability: two_zones` in hasup_options.
hasup_zone: null
# Whether the host joins as a replica, which only serves reads. For a member, use `hasup nodes set NODE replica=…`.
hasup_replica: false
# The delay of a delayed replica, such as 4h. It implies hasup_replica.
hasup_delay: null
# Further settings by their full names: {postgres.listen: [0.0.0.0], postgres.settings.work_mem: 16MB}
hasup_node_settings: {}
# The text of /etc/hasup/declared.toml. Install its programs and create its directories before this role runs.
hasup_declarations: null
# Whether unattended upgrades take turns. True also installs them.
hasup_updates: null

# The remaining variables apply to the cluster, and must be the same for all hosts.

# PostgreSQL's major version. The role installs postgresql-N, and upgrades a cluster that runs an older version.
hasup_postgres_major: null
# Further flags of `hasup postgres upgrade`, such as [--max-pause=1m, --no-way-back].
hasup_postgres_upgrade_flags: []
# True finishes an upgrade: the held-back node deletes the former database, which was the way back.
hasup_postgres_upgrade_finish: false

# As in `hasup options set`: {degrade_after: 30s}
hasup_options: {}
# As in `hasup postgres set`. A null value unsets a setting. If one needs a rolling restart, the role runs it.
hasup_postgres_settings: {}
# All pg_hba.conf rules, in order. Other rules are removed.
hasup_access_rules: null
# The password of the role app. Without it, hasup generates one.
hasup_app_password: null

# The databases and roles, with the keys that `hasup manual applications` describes. A key without a value is omitted.
# The role asks nothing: `absent: true` drops a database with its data. Run it with --check to see the plan.
#   hasup_databases: {shop: {extensions: [pg_trgm]}, wiki: {}, old: {absent: true}}
#   hasup_roles: {report: {member_of: [shop_reader], settings: {statement_timeout: 30s}}}
hasup_databases: {}
hasup_roles: {}
# True runs Debian's prometheus-postgres-exporter beside each PostgreSQL, as the role postgres_exporter. False removes nothing.
hasup_postgres_exporter: false

# A directory that all nodes mount and postgres owns, s3://… or sftp://…; false disables backups.
hasup_backup_target: null
# Whether the backups are encrypted. This cannot be changed for a target that has backups.
hasup_backup_encrypt: true
# Further flags of `hasup backup enable`.
hasup_backup_flags: []
# The contents of S3's credentials file, or the private key for SFTP.
hasup_backup_credentials: null
# Required for backups: the file that receives the recovery key, on the machine that runs Ansible. Former keys stay in it.
hasup_recovery_key_file: null

# Whether the pool is enabled. True also installs PgBouncer.
hasup_pool: null
# Flags of `hasup pool enable`, such as [--network, --read-port=6435, --database-size=shop=20].
hasup_pool_flags: []

# Receivers of notifications. `arguments` are those of `hasup notify add`, and `secret` is the URL or the SMTP password.
#   - {name: ops, arguments: [mail, ops@example.com, --smtp, mail.example.com, --smtp-user, hasup], secret: …}
#   - {name: chat, state: absent}
hasup_receivers: []
