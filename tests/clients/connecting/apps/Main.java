import java.util.Scanner;
import net.spy.memcached.*;

class Main {
    public static void main(String[] arguments) throws Exception {
        // The snippet.
        // Until it is connected, the client sends a server's keys to another one.
        cache.getVersions();
        for (var input = new Scanner(System.in); input.hasNext(); ) {
            var verb = input.next();
            var key = input.next();
            var value = input.next();
            Object result = null;
            try {
                result = switch (verb) {
                    case "get" -> cache.get(key);
                    case "set" -> cache.set(key, 0, value).get();
                    default -> cache.delete(key).get();
                };
            } catch (Exception ignored) {
                // The application ignores every error.
            }
            System.out.println(result instanceof String ? result : "-");
        }
        cache.shutdown();
    }
}
