<?php

$client = new Memcached();
$client->setOptions(match ($argv[1]) {
    'libmemcached-consistent' => [Memcached::OPT_DISTRIBUTION => Memcached::DISTRIBUTION_CONSISTENT],
    'libmemcached-ketama' => [Memcached::OPT_LIBKETAMA_COMPATIBLE => true],
    'libmemcached' => [],
});
$client->addServers(array_map(fn ($server) => explode(':', $server), array_slice($argv, 2)));
foreach (range(1, 1000) as $number) {
    $client->set("user:$number", 'v');
}
