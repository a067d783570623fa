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

# If `hasup join` is interrupted, the daemon completes the join, but root's key may be missing.
- name: Join the cluster
  when: inventory_hostname != hasup_delegate and not (hasup_node.state == 'member' and hasup_node.has_root_key)
  block:
    - name: List the members
      ansible.builtin.command: hasup --json status
      delegate_to: "{{ hasup_delegate }}"
      register: hasup_status
      changed_when: false

    - name: Create a join token
      ansible.builtin.import_tasks: secret.yml
      delegate_to: "{{ hasup_delegate }}"
      vars:
        hasup_step: Create a join token
        hasup_arguments: [token, create, --ttl, 15m]

    - name: Remember the join token
      ansible.builtin.set_fact:
        hasup_token: "{{ (hasup_result.stdout | from_json).join_token }}"
        hasup_contact: "{{ (hasup_answer.nodes | selectattr('name', '==', hasup_answer.me) | list)[0] }}"
      vars:
        hasup_answer: "{{ hasup_status.stdout | from_json }}"
      no_log: true

    - name: Join
      ansible.builtin.import_tasks: secret.yml
      vars:
        hasup_step: Join the cluster
        hasup_arguments: [join, "{{ hasup_contact.address }}", --if-needed]
        hasup_input: "{{ hasup_token }}"
      when: hasup_node.state != 'member'

    - name: Look for root's key
      ansible.builtin.stat:
        path: /etc/hasup/root.key
        get_checksum: false
      register: hasup_root_key

    - name: Copy root's key
      ansible.builtin.import_tasks: secret.yml
      vars:
        hasup_step: Copy root's key
        hasup_arguments: [config, pull, --from, "{{ hasup_contact.name }}", --token-file, /dev/stdin]
        hasup_input: "{{ hasup_token }}"
      when: not hasup_root_key.stat.exists
