/*
 * Members pin one key with and without a claim, while their backends and intents change.
 *
 * What `meshlb.cluster.pins.direct` does, as a model for Spin. Each step of the loop below is one
 * event at one member. See README.md for what is run, and spec/direct.md for the rules (X1, …)
 * that the steps are marked with.
 *
 * What is checked
 *   - all clients are told the same backend, although no member waits before it pins directly;
 *   - no claim waits for ever.
 *
 * What is left out
 *   - How a claim is agreed on (claims.pml): member 0 decides alone, and never fails.
 *   - Time: a member gives up on a peer only if that has crashed, and an intent ends at any moment.
 *   - Copies, unless a member crashes. So the other runs hold for members that are no mirrors.
 *
 * Switches
 *   N           the number of members
 *   REQUESTS    how many requests have the key
 *   OTHERS      how many have another key of its group, which only makes their member adopt an intent
 *   CHANGES     how often a member's hash gives another backend (a drain, a reload), or an intent ends
 *   SETTLERS    the mask of the members that may settle an intent; of three, only the last
 *   ISSUED      a backend issues the key, and its first request is that response
 *   OLD=i       member i is of 0.10.0: it only claims, and reads no intents
 *   CRASHER=i   member i crashes; MIRROR=k has its copies
 * Faults, each of which Spin must find:
 *   ONE_ASK OPEN_CLAIMS_STAY IGNORES_DISPUTE CLAIMS_AT_ONCE INTENT_FIRST IGNORES_OLD
 *   MIRRORS_UNASKED FORGETS_BEFORE_MARKERS
 */

#ifndef N
#define N 3
#endif
#ifndef REQUESTS
#define REQUESTS 2
#endif
#ifndef OTHERS
#define OTHERS 1
#endif
#ifndef CHANGES
#define CHANGES 0
#endif
#ifndef SETTLERS
#define SETTLERS (N == 2 -> 3 : 4)
#endif
#ifndef OLD
#define OLD N
#endif
#ifndef CRASHER
#define CRASHER N
#define MIRROR N
#endif

/* Sets of members are masks. */
#define ONE(i)     (1 << (i))
#define HAS(v, i)  (((v) >> (i)) & 1)
#define EVERYBODY  (ONE(N) - 1)

/* Backends are 1 and 2. The intent to place the key at one of them has the same number. */
#define CLAIMING   3
#define ISSUING    4
#define PLACES(m)  ((m) == 1 || (m) == 2)

#define UNSETTLED  0
#define FIRST_ASK  1
#define SECOND_ASK 2
#define SETTLED    3

#define IDLE       0
#define ASKING     1
#define ASKING_MIRRORS 2
#define OPEN       3

mtype = { INTENT, UNLOGGED, PIN, CLAIM, RESULT, MARKER, ASK, ANSWER, THOROUGH_ASK, THOROUGH_ANSWER };
chan stream[N * N] = [12] of { mtype, byte };
#define STREAM(from, to) stream[(from) * N + (to)]

byte hash[N] = 1;         /* the backend that the key's hash gives at each member */
byte table[N];            /* the backend of its pin; 0: none */
byte copy[N];             /* that of a peer's unlogged pin, if it has a copy */
byte unlogged;            /* who has made a pin, and not logged it */

byte own[N];              /* the intent of each; 0: none */
byte stage[N];
byte heard;               /* whose intent its rivals have heard of */
byte seen[N * N];         /* what each knows of each other's intent */
#define SEEN(i, k) seen[(i) * N + (k)]
byte settling[N];         /* whose answer to a thorough ask each awaits */
byte owed[N];             /* whom each owes such an answer */

byte claim[N];            /* how far the claim of each has got */
byte proposed[N];
byte method[N];
byte asked[N];            /* whose answer to a quick ask it awaits */
byte kept_intent;         /* whose intent is still that of the beginning of its ask */
byte met_silence;         /* whose ask a peer has not answered */

byte alive = EVERYBODY;
byte noticed;             /* who has dropped the crasher from its view */
byte markers[N];          /* whose marker of that view each has */

byte told;                /* the backend that the first client was told */
byte requests, others, changes;

hidden byte k, peers, value;
hidden mtype kind;

#define ABLE(i)     (EVERYBODY & ~ONE(OLD) & ~ONE(i) & ~(HAS(noticed, i) << CRASHER))
#define IS_WELL(i)  (!HAS(noticed, i) || markers[i] == alive)
#define DIFFERS(i, k) ((k) < N && SEEN(i, (k) % N) && SEEN(i, (k) % N) != own[i])
#ifdef IGNORES_DISPUTE
#define IS_DISPUTED(i) false
#else
#define IS_DISPUTED(i) (PLACES(own[i]) && (DIFFERS(i, 0) || DIFFERS(i, 1) || DIFFERS(i, 2)))
#endif
#ifdef IGNORES_OLD
#define ALL_ARE_ABLE true
#else
#define ALL_ARE_ABLE (OLD == N)                                                          /* X7 */
#endif

inline send(from, set, what, content) {
  for (k : 0 .. N - 1) {
    if
    :: HAS((set) & alive, k) -> STREAM(from, k) ! what, content
    :: else
    fi
  }
}

inline tell(i, backend) {
  printf("member %d tells a client of backend %d\n", i, backend);
  assert(!told || told == backend);
  told = backend
}

/* Store a pin, unless there is one, and put it into the log. */
inline log(i, backend) {
  table[i] = (table[i] -> table[i] : backend);
  send(i, ~ONE(i), PIN, table[i])
}

inline announce_copy(i) {
  if
  :: copy[i] -> log(i, copy[i]); copy[i] = 0
  :: else
  fi
}

inline set_intent(i, wanted) {
  printf("member %d has the intent %d\n", i, wanted);
  own[i] = wanted;
  stage[i] = UNSETTLED;
  heard = heard & ~ONE(i);
  kept_intent = kept_intent & ~ONE(i);
#ifndef INTENT_FIRST
  send(i, ABLE(i) * HAS(unlogged, i), UNLOGGED, table[i]);                               /* X2 */
#endif
  send(i, ABLE(i), INTENT, wanted)
}

/* The peers that may place the key elsewhere, in `peers`. */
inline find_rivals(i) {
  peers = 0;
  for (k : 0 .. N - 1) {
    peers = peers | (!HAS(heard, i) && PLACES(SEEN(i, k)) && SEEN(i, k) != own[i]) << k
  }
}

inline adopt(i, wanted) {                                                                /* X1 */
  find_rivals(i);
  if
  :: i != OLD && !own[i] && (wanted != CLAIMING || peers) -> set_intent(i, wanted)
  :: own[i] && own[i] != wanted && (PLACES(own[i]) || wanted == ISSUING) -> set_intent(i, wanted)
  :: else
  fi
}

/* Answer the client, ask the peers that may know better, or claim the key. */
inline prepare(i, is_first) {
#ifndef FORGETS_BEFORE_MARKERS
  if
  :: HAS(noticed, i) && IS_WELL(i) -> SEEN(i, CRASHER % N) = 0                          /* X5 */
  :: else
  fi;
#endif
  adopt(i, method[i]);
  table[i] = (table[i] -> table[i] : copy[i]);                                           /* X11 */
  find_rivals(i);
  for (k : 0 .. N - 1) {
    peers = peers | (is_first && SEEN(i, k) == ISSUING) << k
  }
#ifdef CLAIMS_AT_ONCE
  peers = 0;
#endif
  if
  :: table[i] -> tell(i, table[i]); claim[i] = IDLE
  :: !table[i] && peers ->                                                               /* X12 */
       claim[i] = ASKING;
       asked[i] = peers;
       kept_intent = kept_intent | (own[i] != 0) << i;
       send(i, peers, ASK, false)
  :: else -> printf("member %d claims\n", i); claim[i] = OPEN; send(i, ONE(0), CLAIM, proposed[i])
  fi
}

inline request(i, wanted, backend) {
  requests++;
  if
  :: table[i] -> tell(i, table[i])
  :: !table[i] && own[i] == wanted && stage[i] == SETTLED && IS_WELL(i) ->               /* X7 */
       printf("member %d needs no claim\n", i);
       table[i] = backend;
       unlogged = unlogged | ONE(i);
       if
       :: i == CRASHER -> copy[MIRROR % N] = backend                                     /* X8 */
       :: else
       fi;
       tell(i, backend)
  :: else -> method[i] = wanted; proposed[i] = backend; prepare(i, true)
  fi
}

inline ask_thoroughly(i, next) {                                                         /* X4 */
  stage[i] = next;
  settling[i] = ABLE(i) | ONE(i);
  owed[i] = owed[i] | ONE(i);
  send(i, ABLE(i), THOROUGH_ASK, 0)
}

inline receive(i, from) {
  STREAM(from, i) ? kind, value;
  if
  :: kind == INTENT ->                                                                   /* X3 */
       SEEN(i, from) = value;
       stage[i] = (IS_DISPUTED(i) -> UNSETTLED : stage[i])
  :: kind == UNLOGGED -> copy[i] = value
  :: kind == PIN -> table[i] = (table[i] -> table[i] : value)
  :: kind == CLAIM -> log(i, value); send(i, ONE(from), RESULT, table[i])
  :: kind == RESULT -> table[i] = value; claim[i] = IDLE; tell(i, value)
  :: kind == MARKER -> markers[i] = markers[i] | ONE(from)
  :: kind == ASK ->                                                                      /* X13 */
       if
       :: value -> announce_copy(i)
       :: else
       fi;
       send(i, HAS(unlogged, i) << from, UNLOGGED, table[i]);
       send(i, ONE(from), ANSWER, 0)
  :: kind == ANSWER -> asked[i] = asked[i] & ~ONE(from)
  :: kind == THOROUGH_ASK -> owed[i] = owed[i] | ONE(from)
  :: kind == THOROUGH_ANSWER -> settling[i] = settling[i] & ~ONE(from)
  fi
}

#ifdef OPEN_CLAIMS_STAY
#define MAY_ANSWER(i) (!HAS(unlogged, i))
#else
#define MAY_ANSWER(i) (!HAS(unlogged, i) && claim[i] != OPEN)                            /* X15 */
#endif
#ifdef ONE_ASK
#define LAST_ASK FIRST_ASK
#else
#define LAST_ASK SECOND_ASK
#endif
#ifdef MIRRORS_UNASKED
#define ASKS_MIRRORS(i) false
#else
#define ASKS_MIRRORS(i) (HAS(met_silence, i) && claim[i] == ASKING)                      /* X14 */
#endif
#ifdef FORGETS_BEFORE_MARKERS
#define KEPT_INTENT(i) 0
#else
#define KEPT_INTENT(i) SEEN(i, CRASHER % N)
#endif

#define LIVES(i)       ((i) < N && HAS(alive, i))
#define MAY_REQUEST(i) (LIVES(i) && requests < REQUESTS && claim[(i) % N] == IDLE)
#define MAY_ADOPT(i)   (LIVES(i) && others < OTHERS)

#ifdef ISSUED
/* The client has the key only once the response has reached it. */
#define REQUESTS_AT(i) \
  :: d_step { MAY_REQUEST(i) && !requests; request(i, ISSUING, 1); skip } \
  :: d_step { MAY_REQUEST(i) && told; request(i, CLAIMING, 2); skip } \
  :: d_step { MAY_ADOPT(i); others++; adopt(i, ISSUING); skip }
#else
/* A key is claimed for another backend than that of its hash if that is where an old proxy has it. */
#define REQUESTS_AT(i) \
  :: d_step { MAY_REQUEST(i); request(i, hash[i], hash[i]); skip } \
  :: d_step { MAY_REQUEST(i); request(i, CLAIMING, 3 - hash[i]); skip } \
  :: d_step { MAY_ADOPT(i); others++; adopt(i, hash[i]); skip }
#endif

/* A primary decides on no claim while it waits for markers. */
#define HEARS(i, from) \
  :: d_step { LIVES(i) && from < N && len(STREAM(from % N, i)) \
         && (IS_WELL(i) || !STREAM(from % N, i) ? [CLAIM, _] || !HAS(markers[i], from)); \
       receive(i, from); skip }

#define ACTS(i) \
  REQUESTS_AT(i) HEARS(i, 0) HEARS(i, 1) HEARS(i, 2) \
  :: d_step { LIVES(i) && changes < CHANGES; changes++; hash[i] = 3 - hash[i] } \
  :: d_step { LIVES(i) && changes < CHANGES && own[i]; changes++; set_intent(i, 0); skip } \
  :: d_step { LIVES(i) && HAS(unlogged, i); unlogged = unlogged & ~ONE(i); log(i, 0); skip } \
  :: d_step { LIVES(i) && own[i] && own[i] != CLAIMING && stage[i] == UNSETTLED && !settling[i] \
         && !IS_DISPUTED(i) && IS_WELL(i) && ALL_ARE_ABLE && HAS(SETTLERS, i); \
       ask_thoroughly(i, FIRST_ASK); skip } \
  :: d_step { LIVES(i) && stage[i] == FIRST_ASK && LAST_ASK != FIRST_ASK && !settling[i]; \
       ask_thoroughly(i, SECOND_ASK); skip } \
  :: d_step { LIVES(i) && stage[i] == LAST_ASK && !settling[i]; stage[i] = SETTLED } \
  :: d_step { LIVES(i) && owed[i] && MAY_ANSWER(i); \
       settling[i] = settling[i] & ~(owed[i] & ONE(i)); \
       send(i, owed[i] & ~ONE(i), THOROUGH_ANSWER, 0); owed[i] = 0 } \
  :: d_step { LIVES(i) && asked[i] & ~alive; \
       asked[i] = asked[i] & alive; met_silence = met_silence | ONE(i) } \
  :: d_step { LIVES(i) && (claim[i] == ASKING || claim[i] == ASKING_MIRRORS) && !asked[i]; \
       if \
       :: ASKS_MIRRORS(i) -> \
            claim[i] = ASKING_MIRRORS; asked[i] = alive & ~ONE(i); send(i, asked[i], ASK, true) \
       :: else -> \
            met_silence = met_silence & ~ONE(i); \
            heard = heard | kept_intent & ONE(i); kept_intent = kept_intent & ~ONE(i); \
            prepare(i, false) \
       fi; skip } \
  :: d_step { LIVES(i) && alive != EVERYBODY && !HAS(noticed, i) && !len(STREAM(CRASHER % N, i)); \
       printf("member %d notices the crash\n", i); \
       noticed = noticed | ONE(i); stage[i] = UNSETTLED; settling[i] = settling[i] & alive; \
       SEEN(i, CRASHER % N) = KEPT_INTENT(i); \
       announce_copy(i);                                                       /* X17 */ \
       markers[i] = markers[i] | ONE(i); send(i, ~ONE(i), MARKER, 0); skip }

init {
  do
  ACTS(0)
  ACTS(1)
#if N > 2
  ACTS(2)
#endif
  :: d_step { LIVES(CRASHER); printf("member %d crashes\n", CRASHER); alive = alive & ~ONE(CRASHER) }
  :: else -> break
  od;
  skip;  /* Nothing can happen any more. */
  d_step {
    for (k : 0 .. N - 1) {
      assert(!LIVES(k) || claim[k] == IDLE)
    }
  }
}
