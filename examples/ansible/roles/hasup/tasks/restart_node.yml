---
- name: Restart {{ hasup_turn }}
  when: inventory_hostname == hasup_turn
  any_errors_fatal: true
  block:
    - name: Wait before the restart
      ansible.builtin.import_tasks: wait.yml

    - name: Hand over the active role
      ansible.builtin.command: hasup switchover
      changed_when: true
      when: (hasup_health.stdout | from_json).needs_switchover

    # Some settings of the node file need a stop, which also closes the node's pool and local ports.
    - name: Restart hasup and PostgreSQL
      ansible.builtin.shell: |
        set -e
        if [ -e {{ hasup_restart_marker }} ]; then systemctl stop hasup; fi
        timeout {{ hasup_timeout }} systemctl restart hasup-guard hasup-root hasup
        rm -f {{ hasup_restart_marker }}
      changed_when: true

    - name: Wait after the restart
      ansible.builtin.import_tasks: wait.yml
