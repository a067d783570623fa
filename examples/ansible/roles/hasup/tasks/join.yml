---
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
