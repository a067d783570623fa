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

    - name: Act on the cluster
      when: not ansible_check_mode
      block:
        - name: Form the cluster
          ansible.builtin.import_tasks: form.yml

        - name: Upgrade and restart the nodes
          ansible.builtin.import_tasks: upgrade.yml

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
          when: hasup_is_whole_group
