<?php

// Returns a function that runs `$request` for each line of the input, as application.rs describes.

declare(strict_types=1);

return function (callable $request): void {
    while ($line = fgets(STDIN)) {
        try {
            $result = $request(...explode(' ', trim($line)));
        } catch (Exception $error) {
            $result = null;
        }
        // The end of a request frees everything, and closes the connections without a name.
        gc_collect_cycles();
        // `echo` would count as the start of a response, after which no session can begin.
        fwrite(STDOUT, (is_string($result) ? $result : '-') . "\n");
    }
};
