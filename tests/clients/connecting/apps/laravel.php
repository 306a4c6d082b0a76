<?php

declare(strict_types=1);

use Illuminate\Cache\CacheServiceProvider;
use Illuminate\Config\Repository;
use Illuminate\Foundation\Application;

require 'Illuminate/autoload.php';

$serve = require __DIR__ . '/serve.php';
$stores = eval('return [' . file_get_contents($argv[1]) . '];');
$config = ['cache' => ['default' => 'memcached', 'prefix' => 'laravel_cache', 'stores' => $stores]];
$serve(function (string $verb, string $key, string $value) use ($config) {
    // Laravel boots for each request.
    $app = new Application();
    $app->instance('config', new Repository($config));
    $app->register(CacheServiceProvider::class);
    $app->boot();
    return match ($verb) {
        'get' => $app['cache']->get($key),
        'set' => $app['cache']->put($key, $value, 3600),
        'delete' => $app['cache']->forget($key),
    };
});
