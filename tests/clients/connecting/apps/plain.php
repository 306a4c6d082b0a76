<?php

declare(strict_types=1);

$serve = require __DIR__ . '/serve.php';
$snippet = file_get_contents($argv[1]);
$serve(function (string $verb, string $key, string $value) use ($snippet) {
    eval($snippet);
    return match ($verb) {
        'get' => $cache->get($key),
        'set' => $cache->set($key, $value),
        'delete' => $cache->delete($key),
    };
});
