# Asks the installed program, so that the completions always match its version.
ringctl completions fish | source
