// Asks for URLs through a forward proxy with undici: node proxied.mjs PROXY URL…
// Each answer is a line.
import { ProxyAgent, WebSocket, fetch } from "undici";

const [proxy, ...urls] = process.argv.slice(2);
const { username, password, origin } = new URL(proxy);
const token = username && `Basic ${btoa(decodeURIComponent(`${username}:${password}`))}`;
// By default undici asks for a WebSocket without CONNECT, which tinyproxy cannot relay.
const proxyTunnel = urls.some((url) => url.startsWith("ws:"));
const dispatcher = new ProxyAgent({ uri: origin, proxyTunnel, ...(token && { token }) });

const messageOf = (url) =>
    new Promise((resolve, reject) => {
        const socket = new WebSocket(url, { dispatcher });
        socket.onmessage = ({ data }) => (resolve(data), socket.close());
        socket.onerror = ({ error }) => reject(error);
    });

for (const url of urls) {
    const answer = url.startsWith("ws:")
        ? await messageOf(url)
        : await (await fetch(url, { dispatcher })).text();
    console.log(answer);
}
await dispatcher.close();
