# Installs or upgrades Grayfin, sets its coordinator up, and has every server with DolphinDB join. No DolphinDB node is
# stopped, and a second run changes nothing. It needs Ansible 2.9 or newer (for CentOS 7 at most 2.16), and no internet
# access.
#
#   ansible-playbook -i inventory.ini -e @accounts.yml --ask-vault-pass grayfin.yml
#
# With --check it changes nothing, and says which hosts would join. accounts.yml has the two database accounts; make it
# with `ansible-vault create accounts.yml`:
#
#   grayfin_accounts: |
#     [probe]
#     user = "grayfin_probe"
#     password = "..."
#     [operate]
#     user = "grayfin_operate"
#     password = "..."
#
# The servers must reach the coordinator's port, 7430. On CentOS its firewall is opened with
# `firewall-cmd --permanent --add-port=7430/tcp && firewall-cmd --reload`.

# Modules have their short names here: early versions of Ansible 2.9 do not understand `ansible.builtin.command`.
- name: Install on the coordinator's server first, which then refuses host agents of older releases
  hosts: grayfin_coordinator
  become: true
  gather_facts: false
  tasks:
    - name: Install
      import_tasks: install.yml

- name: Install on the other servers, one after the other
  hosts: grayfin_hosts:!grayfin_coordinator
  become: true
  gather_facts: false
  serial: 1
  tasks:
    - name: Install
      import_tasks: install.yml

- name: Set the coordinator up
  hosts: grayfin_coordinator
  become: true
  gather_facts: false
  tasks:
    # Where there is a coordinator already, it only gives access to somebody who has none. What it prints has a token.
    - name: Run grayfin setup
      command:
        argv: [grayfin, setup, --address, "{{ grayfin_address }}"]
      register: setup
      changed_when: "'Nothing was changed' not in setup.stdout | default('')"
      failed_when: false
      no_log: true

    - name: Say why the coordinator was not set up
      fail:
        msg: "{{ setup.stderr | default(setup.msg, true) }}"
      when: setup.rc | default(0) != 0

- name: Have the hosts join, one after the other
  hosts: grayfin_hosts
  become: true
  gather_facts: false
  serial: 1
  vars:
    # Of an address the first part alone would be the same for all.
    grayfin_name: "{{ grayfin_host | default(inventory_hostname if inventory_hostname is match('[0-9.]+$')
      else inventory_hostname_short) }}"
    grayfin_options: "{{ grayfin_join_options | default([]) }}"
    # With `--dir FOLDER` everything is in that folder, and no service is made.
    grayfin_folder: "{{ grayfin_options | join('|') | regex_findall('(?:^|[|])--dir[=|]([^|]+)') | first
      | default('') }}"
  tasks:
    - name: Look whether this host has joined
      stat:
        path: "{{ grayfin_folder or '/etc/grayfin' }}/agent.toml"
      register: joined

    - name: Say that this host would join
      debug:
        msg: "{{ grayfin_name }} has not joined yet"
      changed_when: true
      when: ansible_check_mode and not joined.stat.exists

    - name: Join
      when: not ansible_check_mode and not joined.stat.exists
      block:
        - name: Say which accounts are missing
          fail:
            msg: "grayfin_accounts is not set: the first lines of grayfin.yml say how to give the database accounts"
          when: grayfin_accounts is not defined

        - name: Make a token that is good for this host alone
          command:
            argv: [grayfin, token, create, --host, "{{ grayfin_name }}"]
          delegate_to: "{{ groups['grayfin_coordinator'][0] }}"
          register: token
          changed_when: true
          failed_when: false
          no_log: true

        - name: Say why there is no token
          fail:
            msg: "{{ token.stderr | default(token.msg, true) }}"
          when: token.rc != 0

        # Secrets go through files that only root can read: Ansible puts variables of the environment on command lines.
        - name: Make a folder for the token and the database accounts
          tempfile:
            state: directory
            prefix: grayfin-
          register: secrets

        - name: Write the token and the database accounts
          copy:
            content: "{{ item.text }}"
            dest: "{{ secrets.path }}/{{ item.name }}"
            mode: "0600"
          loop:
            - name: token
              text: "{{ token.stdout | regex_search('GFJ[A-Z2-7]+') }}"
            - name: accounts.toml
              text: "{{ grayfin_accounts }}"
          no_log: true

        # It waits until the host agent is connected.
        - name: Run grayfin-agent join
          vars:
            line: [grayfin-agent, join, "{{ grayfin_address }}", --yes, --token-file, "{{ secrets.path }}/token",
              --credentials, "{{ secrets.path }}/accounts.toml"]
          command:
            argv: "{{ line + grayfin_options }}"
          register: join
          changed_when: true
          failed_when: false
          no_log: true

        - name: Say why the host has not joined
          fail:
            msg: "{{ join.stderr | default(join.msg, true) }}"
          when: join.rc != 0
      always:
        - name: Remove the token and the database accounts
          file:
            path: "{{ secrets.path }}"
            state: absent
          when: secrets is defined and secrets.path is defined

    # The site runs such a host agent itself. `join` without --replace only looks at it.
    - name: Look whether a host agent without a service is connected
      command:
        argv: [grayfin-agent, join, --dir, "{{ grayfin_folder }}"]
      when: grayfin_folder != '' and (joined.stat.exists or not ansible_check_mode)
      check_mode: false
      register: standing
      changed_when: false
      failed_when: false

    - name: Say how it is started
      debug:
        msg: "{{ standing.stderr | default(standing.msg, true) }}"
      when: standing.rc | default(0) != 0
