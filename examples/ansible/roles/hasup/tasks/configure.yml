---
# These tasks run once, on a member with a quorum.
- name: Set the cluster's options
  ansible.builtin.command:
    argv: "{{ ['hasup', '--json', 'options', 'set'] + hasup_option_words }}"
  register: hasup_result
  changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
  when: hasup_options | length > 0

- name: Apply PostgreSQL's settings
  when: hasup_postgres_settings | length > 0
  vars:
    hasup_set: "{{ hasup_postgres_settings.items() | rejectattr('1', 'none') | map('join', '=') | list }}"
    hasup_unset: "{{ hasup_postgres_settings.items() | selectattr('1', 'none') | map('first') | list }}"
  block:
    - name: Change PostgreSQL's settings
      ansible.builtin.command:
        argv: "{{ ['hasup', '--json', 'postgres'] + item }}"
      loop: "{{ [['set'] + hasup_set, ['unset', '--if-needed'] + hasup_unset] }}"
      when: item not in [['set'], ['unset', '--if-needed']]
      register: hasup_result
      changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed

    - name: Restart PostgreSQL where a setting needs it
      ansible.builtin.command: hasup --json postgres restart
      register: hasup_result
      changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
      when: hasup_is_whole_group and not hasup_has_held_back_node

- name: Set the access rules
  ansible.builtin.command:
    argv: "{{ ['python3', '-', 'set_access_rules'] + hasup_access_rules }}"
    stdin: "{{ hasup_program }}"
  register: hasup_result
  changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
  when: hasup_access_rules is not none

- name: Set the application's password
  ansible.builtin.import_tasks: secret.yml
  vars:
    hasup_step: Set the application's password
    hasup_arguments: [password]
    hasup_input: "{{ hasup_app_password }}"
  when: hasup_app_password is not none

- name: Declare the databases and roles
  ansible.builtin.import_tasks: applications.yml
  when: hasup_has_applications

- name: Enable or disable the pool
  ansible.builtin.command:
    argv: "{{ ['hasup', '--json', 'pool'] + (['enable'] + hasup_pool_flags | map('string') | list if hasup_pool | bool else ['disable']) }}"
  register: hasup_result
  changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
  when: hasup_pool is not none

- name: Enable backups
  when: hasup_backup_target not in [none, false]
  block:
    # This comes first, so that no backup depends on a key that only the nodes have.
    - name: Read the recovery key
      ansible.builtin.import_tasks: secret.yml
      vars:
        hasup_step: Read the recovery key
        hasup_arguments: [backup, key]

    - name: Create the file for the recovery key
      ansible.builtin.file:
        path: "{{ hasup_recovery_key_file }}"
        state: touch
        mode: "0600"
        access_time: preserve
        modification_time: preserve
      delegate_to: localhost
      become: false

    - name: Save the recovery key
      ansible.builtin.lineinfile:
        path: "{{ hasup_recovery_key_file }}"
        line: "{{ (hasup_result.stdout | from_json).recovery_key }}"
      delegate_to: localhost
      become: false
      diff: false
      no_log: true

    - name: Enable backups to the target
      ansible.builtin.import_tasks: secret.yml
      vars:
        hasup_step: Enable backups
        hasup_credentials_flag: "{{ '--ssh-key-file' if hasup_backup_target is match('sftp:') else '--credentials-file' }}"
        hasup_arguments: >-
          {{ ['backup', 'enable', hasup_backup_target] + hasup_backup_flags
             + (['--encrypt'] if hasup_backup_encrypt | bool and '--encrypt' not in hasup_backup_flags else [])
             + ([hasup_credentials_flag, '/dev/stdin'] if hasup_backup_credentials else []) }}
        hasup_input: "{{ hasup_backup_credentials | default('', true) }}"

- name: Disable backups
  ansible.builtin.command: hasup --json backup disable
  register: hasup_result
  changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
  when: hasup_backup_target is false

# Ansible prints a loop's items, so these are positions instead of receivers with their secrets.
- name: Configure the receivers of notifications
  ansible.builtin.include_tasks:
    file: secret.yml
    apply:
      run_once: true
      delegate_to: "{{ hasup_delegate }}"
  loop: "{{ range(hasup_receivers | length) | list }}"
  loop_control:
    loop_var: hasup_position
  vars:
    hasup_receiver: "{{ hasup_receivers[hasup_position] }}"
    hasup_step: Configure the receiver {{ hasup_receiver.name }}
    hasup_arguments: >-
      {{ ['notify', 'remove', hasup_receiver.name, '--if-needed'] if hasup_receiver.state | default('present') == 'absent'
         else ['notify', 'add'] + hasup_receiver.arguments + ['--name', hasup_receiver.name, '--replace'] }}
    hasup_input: "{{ hasup_receiver.secret | default('') }}"
