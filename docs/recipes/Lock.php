<?php

declare(strict_types=1);

namespace Ringcache;

use InvalidArgumentException;
use Memcached;
use RuntimeException;

/**
 * A lock, a semaphore and a leader on Ringcache, for the memcached extension (text or binary).
 *
 *     $client = new Memcached();
 *     $client->addServer('127.0.0.1', 11211);
 *     if ($lock = Lock::acquire($client, 'lock:report', ttl: 10, wait: 60)) {
 *         try {
 *             writeReport($lock->token); // The storage must refuse lower tokens: see fencing.sql.
 *         } finally {
 *             $lock->release();
 *         }
 *     }
 *
 * Keys must start with a --lock-prefix, and `ttl` is in seconds, up to --lock-ttl-max. Leave
 * OPT_NOREPLY and OPT_BUFFER_WRITES off.
 */
final class Lock
{
    /** The server's clock may run 1 % faster than ours. */
    private const SAFE_SHARE = 0.99;
    /** Tokens are below this limit, and the CAS uniques of other keys are above it. */
    private const TOKEN_LIMIT = 2 ** 53;
    /** A Unix time in 1970. The binary protocol has no negative times. */
    private const EXPIRED = 30 * 24 * 3600 + 1;
    private const CONFLICTS = [
        Memcached::RES_NOTSTORED,
        Memcached::RES_DATA_EXISTS,
        Memcached::RES_NOTFOUND,
    ];
    /** Acquiring gives up at once after these errors. After others, it is in doubt. */
    private const REFUSALS = [
        Memcached::RES_CLIENT_ERROR,
        Memcached::RES_BAD_KEY_PROVIDED,
        // In the binary protocol, libmemcached reports temporary refusals with this code too.
        Memcached::RES_UNKNOWN_READ_FAILURE,
    ];

    private float $deadline = 0.0;

    /** The token is higher than those of all earlier grants of the key. */
    private function __construct(
        private readonly Memcached $client,
        public readonly string $key,
        private readonly string $owner,
        private readonly int $ttl,
        public readonly int $token,
    ) {
    }

    /** Returns null if the lock stays taken for `wait` seconds. Throws if the last try fails. */
    public static function acquire(Memcached $client, string $key, int $ttl, float $wait = 0): ?self
    {
        return self::acquireAny($client, [$key], $ttl, $wait);
    }

    /** A semaphore: acquires one of `permits` locks. Compare tokens only within one key. */
    public static function acquirePermit(
        Memcached $client,
        string $name,
        int $permits,
        int $ttl,
        float $wait = 0,
    ): ?self {
        $keys = array_map(fn (int $number): string => "$name:$number", range(0, $permits - 1));
        return self::acquireAny($client, $keys, $ttl, $wait);
    }

    /**
     * Waits to become the leader, and repeats `step` until it returns false or the role is lost.
     * A step must take less than a third of `ttl`.
     *
     * @param callable(self): bool $step
     */
    public static function lead(Memcached $client, string $key, int $ttl, callable $step): void
    {
        $lock = self::acquire($client, $key, $ttl, INF);
        assert($lock !== null);
        try {
            do {
                if ($lock->secondsLeft() < $ttl * 2 / 3) {
                    $lock->renew();
                }
            } while ($lock->secondsLeft() >= $ttl / 3 && $step($lock));
        } finally {
            $lock->release();
        }
    }

    /** For how long nobody else can get the lock. */
    public function secondsLeft(): float
    {
        return max(0.0, $this->deadline - self::now());
    }

    /** Extends the lock. After false, secondsLeft() is 0 unless it is worth trying again. */
    public function renew(): bool
    {
        $sent = self::now();
        $stored = $this->client->cas((string) $this->token, $this->key, $this->owner, $this->ttl);
        try {
            self::checkResult($this->client);
        } catch (RuntimeException) {
            return false;
        }
        $this->deadline = $stored ? $sent + $this->ttl * self::SAFE_SHARE : 0.0;
        return $stored;
    }

    /** Frees the lock, unless it has another owner. After an error, it expires. */
    public function release(): void
    {
        $this->deadline = 0.0;
        // A delete has no token, so it could free the next owner's lock.
        $this->client->cas((string) $this->token, $this->key, $this->owner, self::EXPIRED);
    }

    /** @param list<string> $keys */
    private static function acquireAny(Memcached $client, array $keys, int $ttl, float $wait): ?self
    {
        $owner = bin2hex(random_bytes(16));
        $giveUp = self::now() + $wait;
        while (true) {
            $isLast = self::now() >= $giveUp;
            shuffle($keys);
            try {
                foreach ($keys as $key) {
                    if ($lock = self::tryAcquire($client, $key, $owner, $ttl)) {
                        return $lock;
                    }
                }
            } catch (RuntimeException $error) {
                if ($isLast || in_array($error->getCode(), self::REFUSALS, true)) {
                    throw $error;
                }
            }
            if ($isLast) {
                return null;
            }
            usleep(random_int(20_000, 100_000));
        }
    }

    private static function tryAcquire(
        Memcached $client,
        string $key,
        string $owner,
        int $ttl,
    ): ?self {
        $sent = self::now();
        $stored = $client->add($key, $owner, $ttl);
        self::checkResult($client);
        $found = $client->get($key, null, Memcached::GET_EXTENDED);
        self::checkResult($client);
        if (!is_array($found) || $found['value'] !== $owner) {
            return null;
        }
        if ($found['cas'] >= self::TOKEN_LIMIT) {
            throw new InvalidArgumentException("$key does not start with a --lock-prefix");
        }
        $lock = new self($client, $key, $owner, $ttl, (int) $found['cas']);
        if ($stored) {
            $lock->deadline = $sent + $ttl * self::SAFE_SHARE;
        } else {
            // An earlier add has lost its reply. Only an acknowledged command makes the lock safe.
            $lock->renew();
        }
        return $lock->secondsLeft() > 0 ? $lock : null;
    }

    /** The extension returns false for a conflict and for an error alike. */
    private static function checkResult(Memcached $client): void
    {
        $code = $client->getResultCode();
        if ($code !== Memcached::RES_SUCCESS && !in_array($code, self::CONFLICTS, true)) {
            throw new RuntimeException($client->getLastErrorMessage(), $code);
        }
    }

    private static function now(): float
    {
        return hrtime(true) / 1e9;
    }
}
