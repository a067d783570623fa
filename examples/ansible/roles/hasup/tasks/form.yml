---
- name: Start a stopped member
  ansible.builtin.command: systemctl enable --now --no-block {{ hasup_node.stopped_units | join(' ') }}  # noqa: command-instead-of-module
  changed_when: true
  when: hasup_node.state == 'member' and hasup_node.stopped_units | length > 0

- name: Wait for a quorum
  ansible.builtin.command:
    argv: [python3, "-", wait_for_quorum, "{{ hasup_node_name }}", "{{ hasup_timeout }}"]
    stdin: "{{ hasup_program }}"
  changed_when: false
  when: hasup_node.state == 'member' and not hasup_node.has_quorum

# The installation may have taken minutes.
- name: Survey the hosts again
  ansible.builtin.import_tasks: survey.yml

- name: Check that the cluster has a quorum
  ansible.builtin.assert:
    that: hasup_quorum | length > 0 or hasup_members | length == 0
    fail_msg: No member has a quorum, so no node can join. Start the other members, or see `hasup manual no_quorum`.
    quiet: true

- name: Start a new cluster
  ansible.builtin.import_tasks: secret.yml
  vars:
    hasup_step: Start a new cluster
    # One node cannot commit in two zones, so that option is set once the others have joined.
    hasup_start_options: "{{ hasup_option_words | reject('eq', 'durability=two_zones') | list }}"
    hasup_arguments: "{{ ['start', '--if-needed'] + hasup_start_options | map('regex_replace', '^', '--options=') | list }}"
  when: hasup_members | length == 0 and inventory_hostname == hasup_hosts[0]

- name: Stop what remains of a lost node
  ansible.builtin.command: systemctl stop hasup hasup-guard hasup-root  # noqa: command-instead-of-module
  changed_when: true
  when: hasup_node.state == 'unclear'

- name: Keep the place of a lost node for its replacement
  ansible.builtin.command:
    argv: [python3, "-", replace, "{{ hasup_node_name }}", "{{ hasup_timeout }}"]
    stdin: "{{ hasup_program }}"
  delegate_to: "{{ hasup_delegate }}"
  throttle: 1
  changed_when: true
  when: hasup_is_lost

- name: Join the data nodes and witnesses
  ansible.builtin.import_tasks: join.yml
  when: not hasup_is_replica

# Their base backups would delay those of the nodes that make the cluster redundant.
- name: Join the replicas
  ansible.builtin.import_tasks: join.yml
  when: hasup_is_replica
