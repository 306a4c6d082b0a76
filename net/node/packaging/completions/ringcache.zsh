#compdef ringctl ringcached
# Asks the installed program, so that the completions always match its version.
eval "$(ringctl completions zsh)"
"_$service" "$@"
