import java.io.*;
import java.net.*;

/** Sends a POST to each URL on its input, with HttpURLConnection and its default retries. */
class Orders {
    static void post(String url, int timeoutMs) {
        try {
            var call = (HttpURLConnection) URI.create(url).toURL().openConnection(Proxy.NO_PROXY);
            call.setConnectTimeout(timeoutMs);
            call.setReadTimeout(timeoutMs);
            call.setDoOutput(true);
            call.getOutputStream().close();
            call.getResponseCode();
        } catch (IOException error) {
            // Only the backend's count matters.
        }
    }

    public static void main(String[] words) throws IOException {
        int timeoutMs = Integer.parseInt(words[0]);
        System.setProperty("http.keepAlive", "false");
        System.out.println("ready");
        new BufferedReader(new InputStreamReader(System.in))
            .lines()
            .forEach(url -> new Thread(() -> post(url, timeoutMs)).start());
    }
}
