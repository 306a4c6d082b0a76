// Uses xmemcached, folsom and Amazon's ElastiCache client as failovers.rs describes.

import com.spotify.folsom.MemcacheClientBuilder;
import com.spotify.folsom.MemcacheStatus;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeUnit;
import net.rubyeye.xmemcached.XMemcachedClientBuilder;
import net.rubyeye.xmemcached.command.BinaryCommandFactory;
import net.spy.memcached.CASResponse;
import net.spy.memcached.ClientMode;
import net.spy.memcached.ConnectionFactoryBuilder;
import net.spy.memcached.MemcachedClient;

class FailoverClients {
    static final int TIMEOUT = 20_000;

    interface Cache {
        boolean set(String key, String value) throws Exception;

        /** The values of the keys that exist. */
        Map<String, ?> get(List<String> keys) throws Exception;
    }

    static void expect(boolean holds, String what) {
        if (!holds) {
            System.out.println("not as expected: " + what);
            System.exit(1);
        }
    }

    static void eventually(Callable<Boolean> holds, String what) throws InterruptedException {
        for (long end = System.currentTimeMillis() + 60_000; ; Thread.sleep(50)) {
            try {
                if (holds.call()) return;
                expect(System.currentTimeMillis() < end, what);
            } catch (Exception error) {
                expect(System.currentTimeMillis() < end, what + ": " + error);
            }
        }
    }

    static Cache xmemcached(String key, int port, boolean isBinary) throws Exception {
        var builder = new XMemcachedClientBuilder("127.0.0.1:" + port);
        if (isBinary) builder.setCommandFactory(new BinaryCommandFactory());
        builder.setOpTimeout(TIMEOUT);
        var client = builder.build();
        expect(client.add(key, 600, "1") && !client.add(key, 0, "2"), key + ": add");
        long unique = client.gets(key).getCas();
        expect(client.cas(key, 0, "2", unique) && !client.cas(key, 0, "3", unique), key + ": cas");
        expect(client.append(key, "0") && client.incr(key, 5) == 25, key + ": append and incr");
        expect(client.touch(key, 100) && client.delete(key), key + ": touch and delete");
        expect(client.get(key) == null && !client.getStats().isEmpty(), key + ": a miss and stats");
        return new Cache() {
            public boolean set(String key, String value) throws Exception {
                return client.set(key, 0, value);
            }

            public Map<String, ?> get(List<String> keys) throws Exception {
                return client.get(keys);
            }
        };
    }

    static <T> T result(CompletionStage<T> stage) throws Exception {
        return stage.toCompletableFuture().get();
    }

    static Cache folsom(String key, int port, boolean isBinary) throws Exception {
        var builder = MemcacheClientBuilder.newStringClient().withAddress("127.0.0.1", port);
        builder.withConnectionTimeoutMillis(TIMEOUT);
        var client = isBinary ? builder.connectBinary() : builder.connectAscii();
        client.awaitConnected(TIMEOUT, TimeUnit.MILLISECONDS);
        var ok = MemcacheStatus.OK;
        expect(result(client.add(key, "1", 600)) == ok && result(client.add(key, "2", 0)) != ok, key + ": add");
        long unique = result(client.casGet(key)).getCas();
        expect(result(client.set(key, "2", 0, unique)) == ok, key + ": cas");
        expect(result(client.set(key, "3", 0, unique)) == MemcacheStatus.KEY_EXISTS, key + ": an old unique");
        expect(result(client.append(key, "0")) == ok && result(client.get(key)).equals("20"), key + ": append");
        expect(result(client.touch(key, 100)) == ok && result(client.delete(key)) == ok, key + ": delete");
        expect(result(client.get(key)) == null, key + ": a miss");
        return new Cache() {
            public boolean set(String key, String value) throws Exception {
                return result(client.set(key, value, 0)) == ok;
            }

            public Map<String, ?> get(List<String> keys) throws Exception {
                return result(client.getAsMap(keys));
            }
        };
    }

    static Cache elastiCache(String key, int port, int discovered) throws Exception {
        var mode = discovered > 0 ? ClientMode.Dynamic : ClientMode.Static;
        var builder = new ConnectionFactoryBuilder().setClientMode(mode).setOpTimeout(TIMEOUT);
        var factory = builder.build();
        var client = new MemcachedClient(factory, List.of(new InetSocketAddress("127.0.0.1", port)));
        eventually(() -> client.getAvailableServers().size() == Math.max(discovered, 1), key + ": discovery");
        expect(client.add(key, 600, "1").get() && !client.add(key, 0, "2").get(), key + ": add");
        long unique = client.gets(key).getCas();
        expect(client.cas(key, unique, "20") == CASResponse.OK, key + ": cas");
        expect(client.cas(key, unique, "3") == CASResponse.EXISTS, key + ": an old unique");
        expect(client.incr(key, 5) == 25 && client.delete(key).get(), key + ": incr and delete");
        return new Cache() {
            public boolean set(String key, String value) throws Exception {
                return client.set(key, 0, value).get(2, TimeUnit.SECONDS);
            }

            public Map<String, ?> get(List<String> keys) throws Exception {
                return client.asyncGetBulk(keys).get(2, TimeUnit.SECONDS);
            }
        };
    }

    static String valueOf(String key) {
        return key.endsWith(":0") ? key.repeat(20_000) : key;
    }

    static List<String> keysOf(String name) {
        List<String> keys = new ArrayList<>();
        for (int number = 0; number < 100; number++) keys.add(name + ":" + number);
        return keys;
    }

    static void setAll(String name, Cache cache) throws InterruptedException {
        for (String key : keysOf(name)) eventually(() -> cache.set(key, valueOf(key)), "set " + key);
    }

    static boolean hasAll(String name, Cache cache) throws Exception {
        var found = cache.get(keysOf(name));
        found.forEach((key, value) -> expect(value == null || value.equals(valueOf(key)), key));
        return found.values().stream().filter(Objects::nonNull).count() == keysOf(name).size();
    }

    public static void main(String[] given) throws Exception {
        int port = Integer.parseInt(given[0]);
        Map<String, Cache> caches = new LinkedHashMap<>();
        for (boolean isBinary : List.of(false, true)) {
            String protocol = isBinary ? "-binary" : "-text";
            caches.put("xmemcached" + protocol, xmemcached("xmemcached" + protocol, port, isBinary));
            caches.put("folsom" + protocol, folsom("folsom" + protocol, port, isBinary));
        }
        caches.put("elasticache", elastiCache("elasticache", port, Integer.parseInt(given[1])));
        for (var entry : caches.entrySet()) {
            setAll(entry.getKey(), entry.getValue());
            expect(hasAll(entry.getKey(), entry.getValue()), entry.getKey() + ": a multi-get");
        }
        System.out.println("ready");
        System.in.read();
        // All at once, so that each has commands in flight during the failover.
        var threads = new ArrayList<Thread>();
        caches.forEach((name, cache) -> threads.add(new Thread(() -> {
            try {
                eventually(() -> hasAll(name, cache), name + ": all records after the failover");
                setAll(name, cache);
            } catch (InterruptedException error) {
                expect(false, error.toString());
            }
        })));
        threads.forEach(Thread::start);
        for (Thread thread : threads) thread.join();
        System.out.println("ok");
        System.exit(0);
    }
}
