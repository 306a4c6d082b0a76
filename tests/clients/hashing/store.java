import java.util.List;
import net.spy.memcached.*;

class Store {
    public static void main(String[] arguments) throws Exception {
        var servers = AddrUtil.getAddresses(List.of(arguments).subList(1, arguments.length));
        var isKetama = arguments[0].endsWith("ketama");
        var factory = isKetama ? new KetamaConnectionFactory() : new DefaultConnectionFactory();
        var client = new MemcachedClient(factory, servers);
        // Until it is connected, the client sends a server's keys to another one.
        client.getVersions();
        for (int number = 0; number < 1000; number++) {
            client.set("caf\u00e9:" + number, 0, "v").get();
        }
        client.shutdown();
    }
}
