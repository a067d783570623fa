---
- name: Run a hasup cluster
  # A failure on one host must keep the others from starting a cluster, or from restarting.
  any_errors_fatal: true
  block:
    - name: Check the variables
      ansible.builtin.fail:
        msg: "{{ hasup_mistake | trim }} Nothing was changed."
      when: hasup_mistake | trim != 'ok'
      vars:
        hasup_mistake: "{{ lookup('ansible.builtin.template', 'mistake.j2') }}"

    - name: Survey the hosts
      ansible.builtin.import_tasks: survey.yml

    - name: Install
      ansible.builtin.import_tasks: install.yml

    # The plan can depend on packages that --check has not installed: a newer hasup, or an extension.
    - name: Check the databases and roles
      ansible.builtin.import_tasks: applications.yml
      run_once: true  # noqa: run-once[task]
      delegate_to: "{{ hasup_delegate }}"
      when:
        - ansible_check_mode and hasup_has_applications and hasup_quorum | length > 0
        - ansible_play_batch | map('extract', hostvars, 'hasup_installed') | select('changed') | list | length == 0
        - ansible_play_batch | map('extract', hostvars, 'hasup_copied') | select('changed') | list | length == 0

    - name: Act on the cluster
      when: not ansible_check_mode
      block:
        - name: Form the cluster
          ansible.builtin.import_tasks: form.yml

        # No node can be restarted safely while another is held back.
        - name: Finish an earlier upgrade of PostgreSQL
          ansible.builtin.import_tasks: finish_upgrade.yml
          run_once: true  # noqa: run-once[task]
          delegate_to: "{{ hasup_delegate }}"
          when: hasup_has_held_back_node

        - name: Upgrade and restart the nodes
          ansible.builtin.import_tasks: upgrade.yml

        - name: Upgrade PostgreSQL
          ansible.builtin.import_tasks: major_upgrade.yml
          run_once: true  # noqa: run-once[task]
          delegate_to: "{{ hasup_delegate }}"
          when: hasup_is_whole_group

        - name: Find out which node is held back now
          ansible.builtin.import_tasks: survey.yml
          when: hasup_is_whole_group and (hasup_postgres_major is not none or hasup_postgres_upgrade_finish | bool)

        - name: Configure the cluster
          ansible.builtin.import_tasks: configure.yml
          run_once: true  # noqa: run-once[task]
          delegate_to: "{{ hasup_delegate }}"

        - name: Make unattended upgrades take turns
          ansible.builtin.command: hasup --json updates {{ 'enable' if hasup_updates | bool else 'disable' }}
          register: hasup_result
          changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
          when: hasup_updates is not none

        - name: Wait until the cluster is healthy
          ansible.builtin.import_tasks: wait.yml
          vars:
            hasup_condition: wait_until_working
          when: hasup_is_whole_group

        - name: Connect postgres_exporter to this node's PostgreSQL
          ansible.builtin.command:
            argv: [python3, "-", connect_exporter, "{{ hasup_user }}", "{{ hasup_node_settings['postgres.port'] | default(5432) }}"]
            stdin: "{{ hasup_program }}"
          register: hasup_result
          changed_when: hasup_result.rc == 0 and (hasup_result.stdout | from_json).changed
          when: hasup_has_exporter and not hasup_node.is_held_back | default(false)
