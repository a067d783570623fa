---
# The two steps of `hasup manual upgrade`. What remains to be done is read from the hosts, so a later run completes it.
- name: Find out whether the node needs an upgrade or a restart
  ansible.builtin.command:
    argv: [python3, "-", pending, "{{ hasup_package_copy }}", "{{ hasup_restart_marker }}"]
    stdin: "{{ hasup_program }}"
  register: hasup_result
  changed_when: false

- name: Record the node's pending steps
  ansible.builtin.set_fact:
    hasup_pending: "{{ hasup_result.stdout | from_json | combine({'host': inventory_hostname}) }}"

- name: Take turns, the active node last
  vars:
    hasup_turns: "{{ ansible_play_batch | map('extract', hostvars, 'hasup_pending') | sort(attribute='is_active') }}"
  block:
    - name: Upgrade one node at a time
      ansible.builtin.include_tasks: upgrade_node.yml
      loop: "{{ hasup_turns | selectattr('needs_package') | map(attribute='host') | list }}"
      loop_control:
        loop_var: hasup_turn

    - name: Restart one node at a time
      ansible.builtin.include_tasks: restart_node.yml
      loop: "{{ hasup_turns | selectattr('needs_restart') | map(attribute='host') | list }}"
      loop_control:
        loop_var: hasup_turn
