import java.io.IOException;
import java.net.URI;
import java.net.http.*;
import java.time.Duration;

/** A client with Java's own HttpClient. */
class Ask {
    public static void main(String[] arguments) throws Exception {
        var client = HttpClient.newHttpClient();
        var request = HttpRequest.newBuilder(URI.create("https://shop.test/seen/Java"))
            .timeout(Duration.ofSeconds(10)).build();
        for (;; Thread.sleep(1000)) {
            try {
                client.send(request, HttpResponse.BodyHandlers.ofString());
            } catch (IOException ignored) {
            }
        }
    }
}
