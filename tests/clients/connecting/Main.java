import net.spy.memcached.*;

class Main {
    public static void main(String[] arguments) throws Exception {
        // The snippet.
        // Until it is connected, the client sends a server's keys to another one.
        cache.getVersions();
        var value = "v".repeat(3000);
        for (int number = 0; number < 400; number++) {
            cache.set("user:" + number, 0, value).get();
        }
        System.out.println("ready");
        System.in.readAllBytes();
        int hits = 0;
        for (int number = 0; number < 400; number++) {
            try {
                hits += value.equals(cache.get("user:" + number)) ? 1 : 0;
            } catch (RuntimeException error) {
                error.printStackTrace();
            }
        }
        System.out.println(hits);
        cache.shutdown();
    }
}
