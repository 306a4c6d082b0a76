<?php

// Each key is a user. Storing signs them in, and deleting signs them out.

declare(strict_types=1);

foreach (parse_ini_file($argv[1]) as $name => $setting) {
    ini_set($name, $setting);
}
$serve = require __DIR__ . '/serve.php';
$serve(function (string $verb, string $key, string $value) {
    session_id(md5($key));
    // A user whose page fails tries again, as nobody would take that for a sign-out.
    for ($try = 0; !@session_start(['use_cookies' => 0, 'cache_limiter' => '']); $try++) {
        if ($verb === 'get' || $try === 3) {
            return null;
        }
        session_id(md5($key));
    }
    if ($verb === 'delete') {
        return @session_destroy();
    }
    if ($verb === 'set') {
        $_SESSION['user'] = $value;
    }
    $user = $_SESSION['user'] ?? null;
    @session_write_close();
    return $user;
});
