---
- name: Wait until the cluster is healthy
  ansible.builtin.command:
    argv: [python3, "-", "{{ hasup_condition | default('wait_until_healthy') }}", "{{ hasup_node_name }}", "{{ hasup_timeout }}"]
    stdin: "{{ hasup_program }}"
  register: hasup_health
  changed_when: false
