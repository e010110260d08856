/*
 * Two machines share an address. One of them has it, and the clients; then something is cut.
 *
 * What a member of meshlb does by the silence of its neighbours (core/addresses/network_vote.py), as a
 * model for Spin. Time goes in rounds: something happens, and each machine asks once. See README.md
 * for what is run, and spec/addresses.md for the rules (A11, …) that the steps are marked with.
 *
 * What is checked
 *   - no machine takes the address while another one serves all clients;
 *   - no machine lets go of the address while the clients are there;
 *   - a machine that clients reach has the address soon, where no other one has it;
 *   - once all is well, one machine has it.
 *
 * What is left out
 *   - Leases, which tests/sim/addresses.py has, processes that end, and lost answers.
 *   - Gateways and virtual machines: here it is known who proves that clients can be reached.
 *   - Faults that overlap: the next one comes when both voters lease the address again.
 *
 * Switches, all of them faults, each of which Spin must find: SILENCE_ALONE SERVING_LETS_GO
 * CUT_OFF_STAYS NEVER_PROVEN AT_ONCE.
 */

#ifdef AT_ONCE
#define TAKES_AFTER   1
#else
#define TAKES_AFTER   3       /* silences in a row */
#endif
#define CUT_OFF_AFTER 2       /* rounds: less than it takes another machine to have the address */
#define SOON          8       /* rounds */

bool has[2];
bool leased[2];               /* by both voters, since it has taken the address */
bool was_cut_off[2];          /* since then */
byte proven[2];               /* silences since then */
byte missed[2];               /* rounds in which nobody has answered */
byte silences[2];             /* in a row, while it seeks the address */
byte opposed[2];              /* rounds in which the other machine has had the address, too */

bool is_open[2];              /* its switch port */
bool is_awake[2];             /* false: suspended, with the address that it has */
bool is_apart;                /* neither reaches the other, and each has a part of the clients */

byte clients;                 /* the machine that serves them */
byte unreached;               /* for how many rounds they have not reached it */
byte quiet;                   /* rounds in which nothing has happened */

#define OTHER(i)      (1 - (i))
#define REACHED(i)    (is_open[i] && is_awake[i])
#define HEARS(i)      (is_open[i] && REACHED(OTHER(i)) && !is_apart)
#define ALL_IS_WELL   (REACHED(0) && REACHED(1) && !is_apart)
#define IS_SETTLED    (ALL_IS_WELL && has[0] + has[1] == 1 && leased[0] + leased[1] == 1 && \
                       proven[0] + proven[1] == 0)

#ifdef SILENCE_ALONE
#define IS_PROVEN(i)  true
#else
#define IS_PROVEN(i)  (is_open[i])                                              /* A14 */
#endif

#ifdef NEVER_PROVEN
#define HAS_PROOF(i)  true
#else
#define HAS_PROOF(i)  (proven[i] == TAKES_AFTER)                                /* A13 */
#endif

#if defined(SERVING_LETS_GO)
#define STAYS(i)      false
#elif defined(CUT_OFF_STAYS)
#define STAYS(i)      true
#else
#define STAYS(i)      (!was_cut_off[i] && HAS_PROOF(i))                         /* A13 */
#endif

#define PATIENCE(i)   (1 + 2 * (1 - (i)))                                       /* A13 */

inline let_go(i) {
  printf("machine %d lets go\n", i);
  assert(clients != i);
  has[i] = false; leased[i] = false; opposed[i] = 0; silences[i] = 0
}

inline take(i) {
  printf("machine %d takes the address\n", i);
  has[i] = true; was_cut_off[i] = false; proven[i] = 0; missed[i] = 0; silences[i] = 0
}

inline agree(i) {
  leased[i] = true; was_cut_off[i] = false; proven[i] = 0; missed[i] = 0; opposed[i] = 0
}

/* One question of a machine, and what follows from the answer. */
inline ask(i) {
  if
  :: !is_awake[i] -> skip
  :: is_awake[i] && has[i] && HEARS(i) && has[OTHER(i)] ->
       if
       :: leased[i] && STAYS(i) -> skip
       :: leased[i] && !STAYS(i) -> let_go(i)                                   /* A13 */
       :: !leased[i] && opposed[i] >= PATIENCE(i) -> let_go(i)
       :: !leased[i] && opposed[i] < PATIENCE(i) -> opposed[i]++
       fi
  :: is_awake[i] && has[i] && HEARS(i) && !has[OTHER(i)] -> agree(i)
  :: is_awake[i] && has[i] && !HEARS(i) ->                                      /* A11 */
       opposed[i] = 0;
       if
       :: is_open[i] -> missed[i] = 0; proven[i] = (proven[i] < TAKES_AFTER -> proven[i] + 1 : TAKES_AFTER)
       :: !is_open[i] && missed[i] + 1 < CUT_OFF_AFTER -> missed[i]++
       :: !is_open[i] && missed[i] + 1 >= CUT_OFF_AFTER -> was_cut_off[i] = true
       fi
  :: is_awake[i] && !has[i] && HEARS(i) ->
       silences[i] = 0;
       if
       :: !has[OTHER(i)] -> take(i); agree(i)
       :: else -> skip
       fi
  :: is_awake[i] && !has[i] && !HEARS(i) ->
       silences[i] = (IS_PROVEN(i) -> silences[i] + 1 : 0);                     /* A11 */
       if
       :: silences[i] == TAKES_AFTER ->
            assert(is_apart || unreached > 0);
            take(i)
       :: else -> skip
       fi
  fi
}

inline happen() {
  if
  :: skip
  :: IS_SETTLED -> is_open[0] = false; quiet = 0; printf("the port of machine 0 closes\n")
  :: IS_SETTLED -> is_open[1] = false; quiet = 0; printf("the port of machine 1 closes\n")
  :: IS_SETTLED -> is_awake[0] = false; quiet = 0; printf("machine 0 is suspended\n")
  :: IS_SETTLED -> is_awake[1] = false; quiet = 0; printf("machine 1 is suspended\n")
  :: IS_SETTLED -> is_apart = true; quiet = 0; printf("the clients are cut in two\n")
  :: !ALL_IS_WELL ->
       is_open[0] = true; is_open[1] = true; is_awake[0] = true; is_awake[1] = true;
       is_apart = false; quiet = 0; printf("all is well again\n")
  fi
}

/* Clients stay at a machine that they miss for a moment, and do not move while it serves them. */
inline move_clients() {
  if
  :: has[clients] && REACHED(clients) -> unreached = 0
  :: else -> unreached = (unreached < CUT_OFF_AFTER -> unreached + 1 : CUT_OFF_AFTER)
  fi;
  if
  :: unreached == CUT_OFF_AFTER && has[OTHER(clients)] && REACHED(OTHER(clients)) ->
       clients = OTHER(clients); unreached = 0
  :: else -> skip
  fi
}

init {
  is_open[0] = true; is_open[1] = true; is_awake[0] = true; is_awake[1] = true;
  has[0] = true; leased[0] = true;
  do
  :: d_step { quiet = (quiet < SOON -> quiet + 1 : SOON) };
     atomic { happen() };
     if
     :: atomic { ask(0); ask(1) }
     :: atomic { ask(1); ask(0) }
     fi;
     d_step {
       move_clients();
       assert(quiet < SOON || !ALL_IS_WELL || has[0] + has[1] == 1);
       assert(quiet < SOON || has[0] && REACHED(0) || has[1] && REACHED(1))
     }
  od
}
