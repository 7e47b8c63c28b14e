// A site that keeps its sessions and a rate limit in Redis, as the guides of both packages say.
import { RedisStore as SessionStore } from "connect-redis";
import express from "express";
import { rateLimit } from "express-rate-limit";
import session from "express-session";
import { RedisStore as LimitStore } from "rate-limit-redis";
import { createClient } from "redis";

function connect(database) {
  const client = createClient({ url: process.env.REDIS_URL, database });
  // Without a listener, a lost connection ends the process.
  client.on("error", (error) => console.error(error.message));
  return client.connect();
}

const sessionClient = await connect(0);
// This database has `local_conditions`, so that the limit also works in an isolated region.
const limitClient = await connect(4);

const app = express();
app.set("trust proxy", 1);
const limiter = rateLimit({
  windowMs: 2000,
  limit: 3,
  store: new LimitStore({ sendCommand: (...args) => limitClient.sendCommand(args) }),
});
app.get("/limited", limiter, (_request, response) => response.send("welcome"));

app.use(
  session({
    store: new SessionStore({ client: sessionClient }),
    resave: false,
    saveUninitialized: false,
    secret: "for tests only",
  }),
);
app.get("/login/:user", (request, response, next) => {
  request.session.regenerate((error) => {
    if (error) return next(error);
    request.session.user = request.params.user;
    // Without this call, express-session answers 200 even if it fails to save the session.
    request.session.save((error) => (error ? next(error) : response.send(request.params.user)));
  });
});
app.get("/me", (request, response) => {
  // Each visit also writes the session, as a shopping cart would.
  request.session.visits = (request.session.visits ?? 0) + 1;
  response.send(request.session.user ?? "nobody");
});
app.get("/logout", (request, response, next) => {
  request.session.destroy((error) => (error ? next(error) : response.send("nobody")));
});

const server = app.listen(0, "127.0.0.1", () => console.log(server.address().port));
