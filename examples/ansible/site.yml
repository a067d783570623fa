---
- name: Run a hasup cluster
  hosts: hasup
  become: true
  gather_facts: false
  strategy: linear
  roles:
    - hasup
