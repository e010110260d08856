// Express with closed pages, for tests/peers/spellings. It finds them in three common ways.
// Arguments: the port, the folder of files, and the closed folders as JSON.
import express from "express";

const [port, files, closedFolders] = process.argv.slice(2);
const closed = JSON.parse(closedFolders).map((folder) => `/${folder}/`);
const app = express();

app.use("/admin", (request, response) => response.send("CLOSED"));
app.use((request, response, next) => {
  const { pathname } = new URL(request.url, "http://localhost");
  return closed.some((folder) => pathname.startsWith(folder)) ? response.send("CLOSED") : next();
});
app.use(express.static(files));
app.use((error, request, response, next) => response.sendStatus(400));
app.listen(Number(port), "127.0.0.1");
