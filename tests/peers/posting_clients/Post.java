import java.io.*;
import java.net.*;
import java.net.http.*;
import java.util.*;
import okhttp3.*;

/** Sends a POST with each of Java's usual clients, on a new and on a reused connection. */
class Post {
    interface Client {
        int post(String url) throws Exception;
    }

    static Client urlConnection() {
        return url -> {
            var call = (HttpURLConnection) URI.create(url).toURL().openConnection(Proxy.NO_PROXY);
            call.setDoOutput(true);
            call.getOutputStream().write("pay".getBytes());
            int status = call.getResponseCode();
            if (status == 200) {
                call.getInputStream().readAllBytes(); // This frees the connection for reuse.
            }
            return status;
        };
    }

    static Client httpClient(String site) {
        var version = site.startsWith("https") ? HttpClient.Version.HTTP_2 : HttpClient.Version.HTTP_1_1;
        var client = HttpClient.newBuilder().version(version).build();
        return url -> {
            var request = HttpRequest.newBuilder(URI.create(url));
            request.POST(HttpRequest.BodyPublishers.ofString("pay"));
            return client.send(request.build(), HttpResponse.BodyHandlers.discarding()).statusCode();
        };
    }

    static Client okHttp() {
        // OkHttp repeats a request on a new connection only if the name has a second address.
        var address = InetAddress.getLoopbackAddress();
        var client = new OkHttpClient.Builder()
            .dns(name -> List.of(address, address))
            .readTimeout(java.time.Duration.ZERO)
            .build();
        return url -> {
            var request = new Request.Builder().url(url).post(RequestBody.create(null, "pay"));
            try (var response = client.newCall(request.build()).execute()) {
                response.body().bytes();
                return response.code();
            }
        };
    }

    /** Sends the slow POST in a thread, and prints its path and its status. */
    static void begin(Client client, String site, String path) {
        new Thread(() -> {
            try {
                System.out.println(path + " " + client.post(site + path));
            } catch (Exception error) {
                System.out.println(path + " " + error);
            }
        }).start();
    }

    public static void main(String[] words) throws Exception {
        String site = words[0];
        for (String use : List.of("new", "reused")) {
            var clients = Map.of("urlconnection", urlConnection(), "httpclient", httpClient(site), "okhttp", okHttp());
            for (var entry : clients.entrySet()) {
                if (use.equals("reused")) {
                    entry.getValue().post(site + "/cart");
                }
                begin(entry.getValue(), site, "/slow-" + entry.getKey() + "-" + use);
            }
            System.in.read(); // Wait until the backend has them, or one could take a used connection.
        }
        System.in.read();
        System.exit(0); // OkHttp's threads would keep the process for a minute.
    }
}
