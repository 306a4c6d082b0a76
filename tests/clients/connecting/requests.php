<?php

$value = str_repeat('v', 3000);
require $argv[1];
foreach (range(1, 400) as $number) {
    $cache->set("user:$number", $value);
}
echo "ready\n";
stream_get_contents(STDIN);
$hits = 0;
// Each request of a PHP process runs the snippet again.
foreach (array_chunk(range(1, 400), 10) as $request) {
    require $argv[1];
    foreach ($request as $number) {
        $hits += (int) ($cache->get("user:$number") === $value);
    }
}
echo "$hits\n";
