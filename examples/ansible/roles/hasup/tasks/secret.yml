---
# Runs hasup with hasup_arguments, for a command that prints a secret or reads one from hasup_input. Sets hasup_result.
- name: "{{ hasup_step }}"
  ansible.builtin.command:
    argv: "{{ ['hasup', '--json'] + hasup_arguments | map('string') | list }}"
    stdin: "{{ hasup_input | default('') }}"
  register: hasup_result
  no_log: true
  failed_when: false
  changed_when: hasup_result.rc | default(1) == 0 and (hasup_result.stdout | from_json).changed | default(false)

# no_log hides errors too. The only secret that hasup prints next to them is the recovery key.
- name: Show hasup's error
  ansible.builtin.fail:
    msg: >-
      {{ hasup_step }}: {{ hasup_result.stderr | default('hasup could not be run', true)
                           | regex_replace('hasup-recovery-[0-9a-f-]+', '(hidden)') }}
  when: hasup_result.rc | default(1) != 0
