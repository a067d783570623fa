---
- name: Upgrade {{ hasup_turn }}
  when: inventory_hostname == hasup_turn
  any_errors_fatal: true
  block:
    - name: Wait before the upgrade
      ansible.builtin.import_tasks: wait.yml

    - name: Upgrade the package, which restarts the daemon
      ansible.builtin.apt:
        deb: "{{ hasup_package_copy }}"
        install_recommends: false

    - name: Wait after the upgrade
      ansible.builtin.import_tasks: wait.yml
