<?php

// Uses the locks of Symfony, Laravel and sessions. Arguments: a port, and `text` or `binary`.

declare(strict_types=1);

use Illuminate\Cache\MemcachedStore as LaravelStore;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\MemcachedStore as SymfonyStore;

require 'Illuminate/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';

[, $port, $protocol] = $argv;
$client = new Memcached();
$client->setOption(Memcached::OPT_BINARY_PROTOCOL, $protocol === 'binary');
$client->setOption(Memcached::OPT_TCP_NODELAY, true);
$client->addServer('127.0.0.1', (int) $port);
$expect = fn (bool $holds, string $what) => $holds || throw new Exception("not as expected: $what");
// Only a lock refuses a set, so this also shows that the framework's key is under a prefix.
$isLock = fn (string $key): bool => $client->get($key) !== false && !$client->set($key, 'x', 30);

// Symfony's default time to live is 300 seconds.
$factory = new LockFactory(new SymfonyStore($client));
$key = "lock:symfony-$protocol";
[$first, $second] = [$factory->createLock($key), $factory->createLock($key)];
$expect($first->acquire() && !$second->acquire(), 'Symfony: one owner');
$first->refresh();
$expect($first->acquire() && $first->isAcquired() && $isLock($key), 'Symfony: refresh');
$second->release();
$expect($first->isAcquired(), 'Symfony: a release by another');
$first->release();
$expect($second->acquire(blocking: true) && !$first->isAcquired(), 'Symfony: the next owner');
$second->release();

$store = new LaravelStore($client, 'lock');
$name = "laravel-$protocol";
[$first, $second] = [$store->lock($name, 60), $store->lock($name, 60)];
$expect($first->get() && !$second->get() && $isLock("lock:$name"), 'Laravel: one owner');
$expect(!$second->release(), 'Laravel: a release by another');
$expect($store->restoreLock($name, $first->owner())->release(), 'Laravel: a restored lock');
$expect($second->get(fn (): string => 'done') === 'done', 'Laravel: a callback');
$expect($first->get(), 'Laravel: the next owner');
$second->forceRelease();
$expect(!$store->lock($name)->get(), 'Laravel: a lock without a time to live is refused');
$expect($second->get(), 'Laravel: a forced release');
// This sends a Unix time.
$expect($store->add("$name-add", 1, 60) && !$store->add("$name-add", 2, 60), 'Laravel: add');
$expect($isLock("lock:$name-add"), 'Laravel: add acquires a lock');

ini_set('session.save_handler', 'memcached');
ini_set('session.save_path', "127.0.0.1:$port");
ini_set('memcached.sess_binary_protocol', $protocol === 'binary' ? '1' : '0');
ini_set('memcached.sess_lock_expire', '30');
session_id($protocol);
$expect(session_start() && $isLock("memc.sess.key.lock.$protocol"), 'sessions: a lock');
$expect(session_write_close() && !$client->get("memc.sess.key.lock.$protocol"), 'sessions: end');
echo "ok\n";
