<?php

declare(strict_types=1);

use Symfony\Bundle\FrameworkBundle\FrameworkBundle;
use Symfony\Component\Config\Loader\LoaderInterface;
use Symfony\Component\HttpKernel\Kernel;

require 'Symfony/Bundle/FrameworkBundle/autoload.php';
require 'Symfony/Component/Yaml/autoload.php';

$newKernel = fn () => new class ('prod', false) extends Kernel {
    public function registerBundles(): iterable
    {
        return [new FrameworkBundle()];
    }

    public function registerContainerConfiguration(LoaderInterface $loader): void
    {
        $loader->load($_SERVER['argv'][1], 'yaml');
    }

    public function getProjectDir(): string
    {
        return dirname($_SERVER['argv'][1]);
    }
};

$serve = require __DIR__ . '/serve.php';
$serve(function (string $verb, string $key, string $value) use ($newKernel) {
    // Symfony boots for each request.
    $kernel = $newKernel();
    $kernel->boot();
    $cache = $kernel->getContainer()->get('cache.app');
    return match ($verb) {
        'get' => $cache->getItem($key)->get(),
        'set' => $cache->save($cache->getItem($key)->set($value)),
        'delete' => $cache->deleteItem($key),
    };
});
