---
# `hasup manual upgrade-postgres`. Both commands change nothing if their result holds.
- name: Upgrade PostgreSQL to version {{ hasup_postgres_major }}
  ansible.builtin.command:
    argv: >-
      {{ ['hasup', '--json', 'postgres', 'upgrade', hasup_postgres_major | string, '--yes']
         + hasup_postgres_upgrade_flags | map('string') | list }}
  register: hasup_result
  changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
  when: hasup_postgres_major is not none

- name: Show what has not survived the upgrade
  ansible.builtin.debug:
    msg: "{{ (hasup_result.stdout | from_json).warnings | map(attribute='text') | list }}"
  when: hasup_result is changed and (hasup_result.stdout | from_json).warnings | length > 0

- name: Finish the upgrade of PostgreSQL
  ansible.builtin.import_tasks: finish_upgrade.yml
