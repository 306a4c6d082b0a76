<?php

// Calls docs/recipes/Lock.php for each line of its input. ../locks.rs describes the commands.

declare(strict_types=1);

use Ringcache\Lock;

require __DIR__ . '/../../../docs/recipes/Lock.php';

$client = new Memcached();
$client->setOption(Memcached::OPT_BINARY_PROTOCOL, $argv[2] === 'binary');
$client->setOption(Memcached::OPT_TCP_NODELAY, true);
$client->addServer('127.0.0.1', (int) $argv[1]);
$step = function (Lock $lock): bool {
    echo $lock->token, "\n";
    return fgets(STDIN) === "continue\n";
};

while ($line = fgets(STDIN)) {
    [$command, $key] = $words = [...explode(' ', trim($line)), ''];
    $numbers = array_map('intval', array_slice($words, 2, -1));
    try {
        echo match ($command) {
            'acquire' => ($held = Lock::acquire($client, $key, ...$numbers))?->token ?? 'none',
            'permit' => ($held = Lock::acquirePermit($client, $key, ...$numbers))?->token ?? 'none',
            'lead' => Lock::lead($client, $key, $numbers[0], $step) ?? 'ended',
            'renew' => $held->renew() ? 'renewed' : 'failed',
            'left' => $held->secondsLeft(),
            'release' => $held->release() ?? 'released',
        }, "\n";
    } catch (Exception $error) {
        echo 'error ', $error->getMessage(), "\n";
    }
}
