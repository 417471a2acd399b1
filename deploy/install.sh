#!/bin/sh
# Installs Grayfin on this server, or this version over an older one. Configuration and state stay as they are.
set -eu
umask 022
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin
export PATH

usage='usage: sudo ./install.sh                         install, or upgrade
       sudo ./install.sh --uninstall             remove the programs; keep configuration, state and backups
       sudo ./install.sh --uninstall --purge     remove those as well
       --force                                   with --uninstall: ask nothing, whoever needs the coordinator here'

# `deploy/package` sets it for each tarball.
machine=x86_64
home=/opt/grayfin
# What this script has installed: "CHECKSUM SIZE PATH" for files, "dir - PATH" for folders that it made, "link - PATH".
record=$home/installed
# It is there from the first file that is replaced until the services run with what is new.
unfinished=$home/unfinished
kept='/etc/grayfin /var/lib/grayfin /var/lib/grayfin-agent'

say() { echo "grayfin: $*"; }
fail() {
    echo "grayfin: $*" >&2
    exit 1
}

here=$(cd "$(dirname "$0")" && pwd -P)
what=install
purge=
insist=ask
for argument in "$@"; do
    case $argument in
        --uninstall) what=uninstall ;;
        --purge) purge=purge ;;
        --force) insist=force ;;
        -h | --help)
            echo "$usage"
            exit 0
            ;;
        *)
            echo "grayfin: there is no option $argument
$usage" >&2
            exit 2
            ;;
    esac
done
if [ -n "$purge" ] || [ "$insist" = force ] && [ "$what" = install ]; then
    echo "grayfin: --purge and --force go with --uninstall" >&2
    exit 2
fi
[ "$(id -u)" = 0 ] || fail "this needs root: sudo sh $0 $*"

# Two owners of the same files would remove them from each other.
if command -v dpkg-query > /dev/null && dpkg-query -W -f '${Status}' grayfin 2> /dev/null | grep -q 'ok installed'; then
    fail "Grayfin was installed here as a .deb: use dpkg -i FILE.deb to upgrade, apt-get remove grayfin to remove"
fi
if command -v rpm > /dev/null && rpm -q grayfin > /dev/null 2>&1; then
    fail "Grayfin was installed here as an .rpm: use rpm -U FILE.rpm to upgrade, rpm -e grayfin to remove"
fi

check_machine() {
    [ "$(uname -s) $(uname -m)" = "Linux $machine" ] ||
        fail "these programs are for Linux on $machine; this server is $(uname -s) on $(uname -m). There are packages for x86_64 and aarch64"
    found=$(getconf GNU_LIBC_VERSION 2> /dev/null || true)
    version=${found#glibc }
    case $version in
        [0-9]*.[0-9]*) ;;
        *) fail "these programs need glibc 2.17 or newer, and this server has another C library" ;;
    esac
    minor=${version#*.}
    if [ "${version%%.*}" -lt 2 ] || { [ "${version%%.*}" = 2 ] && [ "${minor%%.*}" -lt 17 ]; }; then
        fail "these programs need glibc 2.17 or newer; this server has $version"
    fi
}

# Makes a folder with those above it, and notes the new ones, the outermost first.
folder() {
    [ ! -d "$1" ] || return 0
    folder "$(dirname "$1")"
    mkdir "$1"
    echo "dir - $1" >> "$record.new"
}

# True for files that nobody can tell apart.
same() { cmp -s "$1" "$2" && [ "$(stat -c '%a %u %g' "$1")" = "$(stat -c '%a %u %g' "$2")" ]; }

# A file that is not as this script left it was made or changed by somebody: it is kept beside the new one.
save() {
    [ -f "$1" ] && [ ! -L "$1" ] || return 0
    if ! cmp -s "$1" "$2" && ! grep -qxF "$(cksum "$1")" "$record" 2> /dev/null; then
        # Programs that were put there by hand are what an upgrade replaces.
        case $1 in "$home"/bin/*) return 0 ;; esac
        cp -p "$1" "$1.saved"
        say "$1 was changed here; that version is now $1.saved"
    fi
}

# Removes what an installation that was given up has left: copies, and folders that are still empty.
clean() {
    for file in $programs $others; do rm -f "${file#.}.grayfin-new"; done
    [ -f "$record.new" ] || return 0
    made=$(sed -n 's/^dir - //p' "$record.new" | sed '1!G;h;$!d')
    rm -f "$record.new"
    for folder in $made; do rmdir "$folder" 2> /dev/null || true; done
}

install_all() {
    tree=$here/files
    [ -d "$tree" ] || fail "there is nothing to install in $here: run install.sh in the directory that tar made"
    check_machine
    sh "$tree$home/lib/manage" check
    say "copying the programs; this can take half a minute"
    before=$("$home/bin/grayfin" --version 2> /dev/null || true)

    [ -d "$home" ] || mkdir -p "$home"
    # Folders that an earlier version made are still ours.
    grep '^dir ' "$record" > "$record.new" 2> /dev/null || echo "dir - $home" > "$record.new"
    programs=$(cd "$tree" && find . -type f -perm -100)
    others=$(cd "$tree" && find . -type f ! -perm -100)
    links=$(cd "$tree" && find . -type l)

    trap 'exit 1' INT TERM
    # Everything is copied before anything is replaced, so that a full disk changes nothing.
    trap clean EXIT
    for file in $programs $others; do
        to=${file#.}
        mode=0644
        case "
$programs
" in *"
$file
"*) mode=0755 ;; esac
        folder "$(dirname "$to")"
        install -m "$mode" -o 0 -g 0 "$tree/$file" "$to.grayfin-new" ||
            fail "$to could not be written; nothing was changed"
    done
    for file in $links; do folder "$(dirname "${file#.}")"; done
    for program in grayfin-agent grayfin; do
        new=$("$home/bin/$program.grayfin-new" --version) ||
            fail "the new $program does not start on this server; nothing was changed"
    done

    for file in $programs $others; do
        to=${file#.}
        if same "$to" "$to.grayfin-new"; then
            rm -f "$to.grayfin-new"
        else
            : > "$unfinished"
            save "$to" "$to.grayfin-new"
            mv -f "$to.grayfin-new" "$to"
        fi
        cksum "$to" >> "$record.new"
    done
    for file in $links; do
        to=${file#.}
        rm -f "$to"
        ln -s "$(readlink "$tree/$file")" "$to"
        echo "link - $to" >> "$record.new"
    done
    install -m 0755 -o 0 -g 0 "$here/install.sh" "$home/install.sh.grayfin-new"
    mv -f "$home/install.sh.grayfin-new" "$home/install.sh"
    cksum "$home/install.sh" >> "$record.new"
    # What only the older version had.
    if [ -f "$record" ]; then
        while read -r kind _ old; do
            [ "$kind" = dir ] || cut -d ' ' -f 3 "$record.new" | grep -qxF "$old" || rm -f "$old"
        done < "$record"
    fi
    mv -f "$record.new" "$record"

    # The same package once more disturbs nobody.
    news=unchanged
    [ ! -e "$unfinished" ] || news=changed
    "$home/lib/manage" installed "$news"
    rm -f "$unfinished"
    case $before in
        '') say "${new#grayfin } is installed" ;;
        "$new")
            if [ "$news" = unchanged ]; then
                say "${new#grayfin } is installed, as it was before"
            else
                say "${new#grayfin } is installed again, with other files"
            fi
            ;;
        *) say "upgraded from ${before#grayfin } to ${new#grayfin }" ;;
    esac
    "$home/lib/manage" next
}

uninstall() {
    if [ -f "$record" ]; then
        "$home/lib/manage" removing "$insist" "$purge"
        # The last lines are the innermost folders.
        folders=
        while read -r kind _ path; do
            case $kind in
                dir) folders="$path $folders" ;;
                *) rm -f "$path" ;;
            esac
        done < "$record"
        rm -f "$record" "$unfinished"
        for folder in $folders; do rmdir "$folder" 2> /dev/null || true; done
        if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
        say "the programs are removed; DolphinDB runs as before"
    elif [ -z "$purge" ]; then
        fail "nothing to remove: install.sh has installed nothing on this server"
    elif [ "$insist" = ask ] && [ -e /etc/grayfin/coordinator.toml ] && [ -t 0 ] && [ -t 2 ]; then
        # The programs are gone, so that nothing can say who needs it.
        printf 'This server has the state of a coordinator and the key of its CA. Delete them? [no]: ' >&2
        read -r answer || answer=
        case $answer in
            [Yy] | [Yy][Ee][Ss]) ;;
            *) fail "nothing was removed; with --force nobody is asked" ;;
        esac
    fi
    if [ -n "$purge" ]; then
        # shellcheck disable=SC2086
        rm -rf $kept /var/log/grayfin-agent.log* /var/log/grayfin-coordinator.log*
        case $(getent passwd grayfin) in *:/var/lib/grayfin:*) userdel grayfin || say "the user grayfin is still there" ;; esac
        say "configuration, state and backups are removed: $kept
Kept: each operator's own access, ~/.config/grayfin*"
    else
        say "kept: $kept,
the user grayfin, and each operator's own access, ~/.config/grayfin*. To remove them as well:
    sudo rm -rf $kept
    sudo userdel grayfin
    rm -rf ~/.config/grayfin*"
    fi
}

case $what in
    install) install_all ;;
    uninstall) uninstall ;;
esac
