---
# Sets hasup_nodes, and ends the play unless it is safe to continue. This covers the whole group, whatever --limit and
# serial select, and changes nothing.
- name: Find out which hosts belong to a cluster
  ansible.builtin.command:
    cmd: python3 - survey
    stdin: "{{ hasup_program }}"
  loop: "{{ hasup_hosts }}"
  delegate_to: "{{ item }}"
  run_once: true  # noqa: run-once[task]
  register: hasup_survey
  check_mode: false
  changed_when: false
  ignore_errors: true
  ignore_unreachable: true
  # An unreachable host would print all results with the whole program. The refusal below has its error.
  no_log: true

- name: Record the state of each host
  ansible.builtin.set_fact:
    hasup_nodes: >-
      {{ dict(hasup_hosts | zip(hasup_survey.results | map(attribute='stdout', default='')
                                | map('default', '{"state": "unknown"}', true) | map('from_json'))) }}

- name: Check that it is safe to continue
  ansible.builtin.fail:
    msg: "{{ hasup_refusal | trim }}"
  when: hasup_refusal | trim | length > 0
  vars:
    hasup_states: "{{ hasup_hosts | map('extract', hasup_nodes, 'state') | list }}"
    hasup_own_survey: "{{ hasup_survey.results[hasup_hosts.index(inventory_hostname)] }}"
    hasup_refusal: "{{ lookup('ansible.builtin.template', 'refusal.j2') | default('', true) }}"
