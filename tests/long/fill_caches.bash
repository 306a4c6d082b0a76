# shellcheck shell=bash
# Precedes the commands of a guide. When ringctl has found a node or a cluster ready, it is filled
# until it evicts. Nodes that have had records are left alone, because the guide may read those.
ringctl() {
    # The guides ask for this flag in a full cache.
    case "$*" in *"cluster drain"* | *"cluster move"*) set -- "$@" --evict ;; esac
    command ringctl "$@" || return
    case "$*" in *status* | *"cluster wait"*) (set +ex; fill_cache "$@") >/dev/null 2>&1 || true ;; esac
}

stat_of_node() {
    printf 'stats\r\n' >&3
    timeout 5 sed -n "/^STAT/!q; s/^STAT $1 \([0-9]*\).*/\1/p" <&3
}

fill_cache() {
    local port=11211 value reply key=0
    if [[ $* =~ -p\ ([0-9]+) ]]; then port="${BASH_REMATCH[1]}"; fi
    if [[ $* == *cluster* ]]; then mkdir /tmp/filled-cluster || return; fi
    # A proxy has no records, and so never evicts.
    if command ringctl -p "$port" status --json | grep -q '"proxy":{'; then return; fi
    exec 3<>"/dev/tcp/127.0.0.1/$port"
    [ "$(stat_of_node curr_items)" = 0 ] || return
    printf -v value '%50000s' ''
    # A node with flash evicts only when that is full too, which this does not wait for.
    while [ "$(stat_of_node evictions)" = 0 ] && ((key < 30000)); do
        for _ in {1..500}; do printf 'ms filler:%d 50000 q\r\n%s\r\n' "$((key++))" "$value" >&3; done
        printf 'mn\r\n' >&3
        read -r reply <&3
        [[ $reply == MN* ]] || return
    done
    [ "$(stat_of_node evictions)" -gt 0 ] && touch /tmp/has-evicted
}

# Otherwise a fault of this file would make the test pass on empty clusters.
trap '[ ! -d /tmp/filled-cluster ] || [ -e /tmp/has-evicted ] || exit 1' EXIT
