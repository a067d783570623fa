---
# Tasks pass this program to `python3 -`.
hasup_program: "{{ lookup('ansible.builtin.file', role_path ~ '/files/node.py') }}"
hasup_package_copy: /var/cache/hasup.deb
hasup_user: "{{ hasup_node_settings.user | default('postgres') }}"
# These files exist from just before a file in /etc/hasup changes until the change is in effect. Unlike a handler, they
# outlast an interrupted run.
hasup_restart_marker: /run/hasup-ansible.restart
hasup_reload_marker: /run/hasup-ansible.reload
hasup_option_words: >-
  {{ hasup_options.items() | map('join', '=') | map('regex_replace', '=True$', '=true') | map('regex_replace', '=False$', '=false') | list }}
# The sections of the file for `hasup postgres apply`.
hasup_applications:
  databases: "{{ hasup_databases }}"
  roles: "{{ hasup_roles | combine(hasup_exporter_role if hasup_postgres_exporter | bool else {}) }}"
hasup_has_applications: "{{ hasup_applications.databases | length + hasup_applications.roles | length > 0 }}"
hasup_exporter_role:
  postgres_exporter: {login: true, createdb: false, replication: false, member_of: [pg_monitor]}
hasup_is_witness: "{{ hasup_node_settings.witness | default(false) | bool or hasup_node_settings.mode | default('') | lower == 'witness' }}"
# The node file's settings other than the name and the address.
hasup_file_settings: >-
  {{ hasup_node_settings | combine({'zone': hasup_zone} if hasup_zone else {}, {'delay': hasup_delay} if hasup_delay else {},
                                   {'mode': 'replica'} if hasup_replica | bool else {}) }}
hasup_is_delayed: "{{ hasup_file_settings.delay | default('') | string | length > 0 }}"
hasup_is_replica: "{{ hasup_is_delayed or hasup_file_settings.mode | default('') | lower == 'replica' }}"
# A delayed replica would get the exporter's role, and each new password, only after its delay.
hasup_has_exporter: "{{ hasup_postgres_exporter | bool and not hasup_is_witness and not hasup_is_delayed }}"

hasup_hosts: "{{ groups[hasup_group] | default([]) }}"
hasup_is_whole_group: "{{ hasup_hosts | difference(ansible_play_batch) | length == 0 }}"
hasup_hosts_to_replace: "{{ hasup_replace.split(',') | select | list if hasup_replace is string else hasup_replace }}"

# These follow from hasup_nodes, which survey.yml sets.
hasup_node: "{{ hasup_nodes[inventory_hostname] }}"
hasup_members: "{{ hasup_nodes | dict2items | selectattr('value.state', '==', 'member') | list }}"
hasup_quorum: "{{ hasup_members | selectattr('value.has_quorum') | list }}"
hasup_has_held_back_node: "{{ hasup_quorum | selectattr('value.has_held_back_node') | list | length > 0 }}"
# The host that runs the commands for the cluster. A token from a node without root's key would spread another key, and a
# node that is held back on the former version of PostgreSQL cannot check settings. A replica's database may lag.
hasup_delegate: >-
  {{ ((hasup_quorum | selectattr('value.has_root_key') | sort(attribute='value.is_held_back,value.is_replica')
       + hasup_quorum | sort(attribute='value.is_held_back,value.is_replica'))
      | map(attribute='key') | list + hasup_hosts)[0] }}
hasup_is_lost: >-
  {{ hasup_node.state in ['empty', 'unclear']
     and hasup_node_name in hasup_quorum | map(attribute='value.members') | flatten }}
# The variables that the tasks set. Any other with the role's prefix is a misspelling.
hasup_runtime_variables:
  [hasup_condition, hasup_contact, hasup_copied, hasup_health, hasup_installed, hasup_mistake, hasup_nodes, hasup_pending, hasup_result,
   hasup_root_key, hasup_status, hasup_survey, hasup_token]
# The types that templates/types.j2 accepts.
hasup_variable_types:
  hasup_postgres_packages: [list]
  hasup_replace: [list, text]
  hasup_timeout: [number]
  hasup_zone: [text, "null"]
  hasup_replica: [boolean]
  hasup_delay: [text, "null"]
  hasup_node_settings: [mapping]
  hasup_declarations: [text, "null"]
  hasup_updates: [boolean, "null"]
  hasup_postgres_major: [number, "null"]
  hasup_postgres_upgrade_flags: [list]
  hasup_postgres_upgrade_finish: [boolean]
  hasup_options: [mapping]
  hasup_postgres_settings: [mapping]
  hasup_access_rules: [list, "null"]
  hasup_app_password: [text, "null"]
  hasup_databases: [mapping]
  hasup_roles: [mapping]
  hasup_postgres_exporter: [boolean]
  hasup_backup_target: [text, "false", "null"]
  hasup_backup_encrypt: [boolean]
  hasup_backup_flags: [list]
  hasup_backup_credentials: [text, "null"]
  hasup_recovery_key_file: [text, "null"]
  hasup_pool: [boolean, "null"]
  hasup_pool_flags: [list]
  hasup_receivers: [list]
