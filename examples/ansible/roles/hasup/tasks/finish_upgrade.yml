---
- name: Give up the way back to the former version of PostgreSQL
  ansible.builtin.command:
    cmd: python3 - finish_upgrade
    stdin: "{{ hasup_program }}"
  register: hasup_result
  changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
  when: hasup_postgres_upgrade_finish | bool
