---
- name: Keep Debian's PgBouncer from taking hasup's local port
  ansible.builtin.file:
    path: /etc/systemd/system/pgbouncer.service
    src: /dev/null
    state: link
    follow: false
  when: hasup_pool | default(false, true) | bool

- name: Prepare the unit of postgres_exporter
  when: hasup_has_exporter
  block:
    - name: Create the directory for the exporter's drop-in
      ansible.builtin.file:
        path: /etc/systemd/system/prometheus-postgres-exporter.service.d
        state: directory
        owner: root
        mode: "0755"

    - name: Write the exporter's drop-in
      ansible.builtin.copy:
        src: exporter.conf
        dest: /etc/systemd/system/prometheus-postgres-exporter.service.d/hasup.conf
        owner: root
        mode: "0644"

- name: Install PostgreSQL and the programs that hasup runs
  ansible.builtin.apt:
    name: >-
      {{ hasup_postgres_packages + ['dbus']
         + (['postgresql-' ~ hasup_postgres_major] if hasup_postgres_major is not none and not hasup_is_witness else [])
         + (['pgbouncer'] if hasup_pool | default(false, true) | bool else [])
         + (['pgbackrest'] if hasup_backup_target not in [none, false] else [])
         + (['openssh-client'] if hasup_backup_target | string is match('sftp:') else [])
         + (['prometheus-postgres-exporter'] if hasup_has_exporter else [])
         + (['unattended-upgrades'] if hasup_updates | default(false, true) | bool else []) }}
    cache_valid_time: 86400
  register: hasup_installed

- name: Copy hasup's package
  ansible.builtin.copy:
    src: "{{ hasup_package }}"
    dest: "{{ hasup_package_copy }}"
    owner: root
    mode: "0644"
  diff: false
  register: hasup_copied

# The package restarts a running daemon, so upgrade.yml installs it on running members.
- name: Install hasup
  ansible.builtin.apt:
    deb: "{{ hasup_package_copy }}"
    install_recommends: false
  when:
    - hasup_node.state != 'member' or 'hasup' in hasup_node.stopped_units
    - not ansible_check_mode

- name: Create /etc/hasup
  ansible.builtin.file:
    path: /etc/hasup
    state: directory
    owner: root
    group: root
    mode: "0755"

# Both files may hold secrets. `validate` runs only for a changed file, just before it is replaced.
- name: Write the node file
  ansible.builtin.template:
    src: hasup.toml.j2
    dest: /etc/hasup/hasup.toml
    owner: root
    group: "{{ hasup_user }}"
    mode: "0640"
    validate: >-
      sh -ec 'hasup config check --config "$0" >/dev/null;
      if systemctl --quiet is-active hasup hasup-guard; then touch {{ hasup_restart_marker }}; fi' %s
  diff: false

- name: Write the declarations
  ansible.builtin.copy:
    content: "{{ hasup_declarations }}"
    dest: /etc/hasup/declared.toml
    owner: root
    group: "{{ hasup_user }}"
    mode: "0640"
    validate: >-
      sh -ec 'draft=$(mktemp -d -p /run); trap "rm -r $draft" EXIT; install -m 600 "$0" "$draft/declared.toml";
      hasup config check --declared-dir "$draft" >/dev/null; touch {{ hasup_reload_marker }}' %s
  diff: false
  when: hasup_declarations is not none

- name: Load the declarations  # noqa: command-instead-of-module
  ansible.builtin.shell:
    cmd: systemctl try-reload-or-restart hasup-root && rm {{ hasup_reload_marker }}
    removes: "{{ hasup_reload_marker }}"
