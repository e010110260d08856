/*
 * The voters change while clients write: what one list has confirmed is known to each later one.
 *
 * A model for Spin of the lists of voters (core/consensus: list_planner, electorate, acceptor, copying).
 * Each step of the loop below is one event at one member, so every order is tried in which voters
 * are replaced, learn, vote, stop and come back. See README.md for what is run, and spec/values.md
 * for the rules (E5, …) that the steps are marked with.
 *
 * What is checked, for two changes of one key, each of them tried once: if both are confirmed, one
 * has seen the other. So no two majorities decide by themselves, and no later list lacks what an
 * earlier one has confirmed.
 *
 * Who is cut off, stopped or slow just does nothing for a while, and may be taken for gone at any
 * time. With LOSER one voter may lose its disk: that member acts no more, and member 3 comes in its
 * place.
 *
 * What is left out
 *   - How one list is chosen of several that are proposed (Paxos): each register has one proposal.
 *   - The first list; what operators and minorities do; deletions; leases.
 *
 * Switches: VOTERS (a mask, those of list 0) FIRST (the list that change 0 is tried under; change 1
 * is tried under any but list 0) LOSER (who may lose its disk) WITNESS (a fault where a change has
 * seen the other one two lists later); and the faults, each of which Spin must find: TWO_AT_ONCE
 * NOT_WHOLE OLD_VOTES FORGET_LIST UNSEEN_LIST NOT_ALL_THERE.
 */

#ifndef VOTERS
#define VOTERS 3
#endif
#ifndef FIRST
#define FIRST 0
#endif
#ifdef LOSER
#define N     4
#define LISTS 2
#else
#define N     3
#define LISTS 3
#endif

/* Sets of members are masks. */
#define ONE(i)     (1 << (i))
#define HAS(v, i)  (((v) >> (i)) & 1)
#define COUNT(v)   (((v) & 1) + (((v) >> 1) & 1) + (((v) >> 2) & 1) + (((v) >> 3) & 1))
#define MOST(v, l) (2 * COUNT((v) & voters[l]) > COUNT(voters[l]))

/* After the lists that follow each other, there is one for each of those that are left of it. */
#define LEFT_OF(l) (LISTS + (l))

byte voters[2 * LISTS];   /* of each list that was proposed, */
byte chosen[2 * LISTS];   /* and who has accepted it */
byte list[N];             /* that each member has adopted, */
byte compared[N];         /* and with whom it has compared its records since */
bool is_lost;             /* the disk of LOSER */

byte promised[N];         /* the least ballot that the member takes part in */
byte accepted[N];         /* the ballot of its record, */
byte value[N];            /* and the changes that are in that */

bool is_begun[2];         /* each change: */
byte under[2];            /* the list that it is tried under, */
byte promises[2];         /* who has promised, */
byte newest[2];           /* the greatest ballot among their records, */
byte seen[2];             /* the changes that are in that one, */
byte votes[2];            /* and who has accepted */

#ifdef LOSER
#define IS_UP(i)       ((i) == LOSER && !is_lost || (i) == 3 && is_lost || (i) != LOSER && (i) != 3)
#define LEFT(l)        (voters[l] & ~(is_lost << LOSER))
#define IS_NAMED(i, l) HAS(voters[l], ((i) == 3 -> LOSER : (i)))
#define IS_THERE(i, l) (!HAS(voters[l], i) || list[((i) == LOSER && is_lost -> 3 : (i))] == (l))
#else
#define IS_UP(i)       true
#define LEFT(l)        voters[l]
#define IS_NAMED(i, l) HAS(voters[l], i)
#define IS_THERE(i, l) (!HAS(voters[l], i) || list[i] == (l))
#endif

#define BALLOT(c)      (1 + 2 * under[c] + (c))                                        /* E1 */
#define IS_CONFIRMED(c) MOST(votes[c], under[c])                                       /* E9 */
#define IS_VOTER(i)    HAS(voters[list[i]], i)
#define IS_WHOLE(i, l) (list[i] == (l) && MOST(compared[i] | ONE(i), l))               /* E19 */
#define WHOLE(l)       (IS_WHOLE(0, l) | IS_WHOLE(1, l) << 1 | IS_WHOLE(2, l) << 2 | \
                        IS_WHOLE(N - 1, l) << (N - 1))
#define IS_LOST(l)     (LEFT(l) && !MOST(LEFT(l), l))

#ifdef NOT_WHOLE
#define MAY_FOLLOW(l)  true
#else
#define MAY_FOLLOW(l)  MOST(WHOLE(l), l)                                               /* E16 */
#endif
#ifdef OLD_VOTES
#define COUNTS_BY(i, l) (list[i] >= (l))
#else
#define COUNTS_BY(i, l) (list[i] == (l))                                               /* E5 */
#endif
#ifdef UNSEEN_LIST
#define IS_BOUND(i)    false
#else
#define IS_BOUND(i)    (list[i] < LISTS - 1 && HAS(chosen[list[i] + 1], i))            /* E18 */
#endif
#define ARE_THERE(l)   (IS_THERE(0, l) && IS_THERE(1, l) && IS_THERE(2, l) && \
                        IS_THERE(N - 1, l))                                            /* E18 */

inline adopt(at, number) {                                                             /* E14 */
  list[at] = number;                                               /* `number` is an expression. */
  printf("member %d has list %d\n", at, list[at]);
  compared[at] = 0;
  if
  :: !IS_VOTER(at) -> accepted[at] = 0; value[at] = 0                                  /* E24 */
  :: else
  fi
}

inline promise(at, c) {                                                                /* E7 */
  printf("member %d promises to take part in change %d\n", at, c);
  promised[at] = BALLOT(c);
  promises[c] = promises[c] | ONE(at);
  if
  :: accepted[at] > newest[c] -> newest[c] = accepted[at]; seen[c] = value[at]
  :: else
  fi
}

inline accept(at, c) {                                                                 /* E8 E9 */
  printf("member %d accepts change %d, which has seen %d\n", at, c, seen[c]);
  promised[at] = BALLOT(c);
  accepted[at] = BALLOT(c);
  value[at] = seen[c] | ONE(c);
  votes[c] = votes[c] | ONE(at);
  assert(!IS_CONFIRMED(0) || !IS_CONFIRMED(1) || HAS(seen[0], 1) || HAS(seen[1], 0));
#ifdef WITNESS
  assert(!(under[0] == 0 && under[1] == 2 && IS_CONFIRMED(0) && IS_CONFIRMED(1) && HAS(seen[1], 0)))
#endif
}

inline copy(at, from) {                                                                /* E20 */
  printf("member %d compares its record with that of member %d\n", at, from);
  compared[at] = compared[at] | ONE(from);
  if
  :: accepted[from] > accepted[at] ->
     accepted[at] = accepted[from];
     value[at] = value[from];
     promised[at] = (accepted[from] > promised[at] -> accepted[from] : promised[at])
  :: else
  fi
}

#define BEGINS(l) \
  :: d_step { !is_begun[1] && voters[l]; printf("change 1 begins under list %d\n", l); \
       is_begun[1] = true; under[1] = l }

#define VOTES(i, c) \
  :: d_step { is_begun[c] && IS_UP(i) && COUNTS_BY(i, under[c]) && HAS(voters[under[c]], i) && \
       !MOST(promises[c], under[c]) && promised[i] < BALLOT(c); promise(i, c) } \
  :: d_step { is_begun[c] && IS_UP(i) && COUNTS_BY(i, under[c]) && HAS(voters[under[c]], i) && \
       MOST(promises[c], under[c]) && !HAS(votes[c], i) && promised[i] <= BALLOT(c); accept(i, c) }

/* The next list: a voter less, or a member more that has the present one. */
#ifdef TWO_AT_ONCE
#define WITH(i, l)     (voters[l] ^ ONE(i) ^ ONE(((i) + 1) % N))
#else
#define WITH(i, l)     (voters[l] ^ ONE(i))                                            /* E15 */
#endif
#define FOLLOWS(l, i) \
  :: d_step { voters[l] && !voters[(l) + 1] && MAY_FOLLOW(l) && WITH(i, l) && \
       (HAS(voters[l], i) || IS_UP(i) && list[i] == (l)); voters[(l) + 1] = WITH(i, l); \
       printf("list %d is proposed: %d\n", (l) + 1, voters[(l) + 1]) }

#define ACTS(i) \
  VOTES(i, 0) \
  VOTES(i, 1) \
  :: d_step { IS_UP(i) && list[i] < LISTS - 1 && IS_VOTER(i) && voters[list[i] + 1] && \
       !HAS(chosen[list[i] + 1], i) && !HAS(chosen[LEFT_OF(list[i])], i); \
       printf("member %d accepts list %d\n", i, list[i] + 1); \
       chosen[list[i] + 1] = chosen[list[i] + 1] | ONE(i) } \
  :: d_step { IS_UP(i) && list[i] < LISTS - 1 && HAS(chosen[list[i] + 1], i) && \
       (MOST(chosen[list[i] + 1], list[i]) || \
        IS_BOUND(i) && IS_LOST(list[i]) && ARE_THERE(list[i])); \
       adopt(i, list[i] + 1) } \
  :: d_step { IS_UP(i) && list[i] < LISTS && IS_LOST(list[i]) && ARE_THERE(list[i]) && \
       IS_NAMED(i, list[i]) && !IS_BOUND(i) && !HAS(chosen[LEFT_OF(list[i])], i); \
       printf("member %d accepts the list of those that are left of list %d\n", i, list[i]); \
       voters[LEFT_OF(list[i])] = LEFT(list[i]); \
       chosen[LEFT_OF(list[i])] = chosen[LEFT_OF(list[i])] | ONE(i) } \
  :: d_step { IS_UP(i) && list[i] < LISTS && HAS(chosen[LEFT_OF(list[i])], i) && \
       2 * COUNT(chosen[LEFT_OF(list[i])]) > COUNT(voters[list[i]]); adopt(i, LEFT_OF(list[i])) }

#define MEETS(i, k) \
  :: d_step { IS_UP(i) && IS_UP(k) && list[i] < LISTS && list[i] < list[k]; adopt(i, list[k]) } \
  :: d_step { IS_UP(i) && IS_UP(k) && list[i] == list[k] && IS_VOTER(i) && IS_VOTER(k) && \
       !HAS(compared[i], k) && !IS_WHOLE(i, list[i]); copy(i, k); skip }

init {
  d_step {
    voters[0] = VOTERS;
    is_begun[0] = true;
    under[0] = FIRST;
    compared[0] = VOTERS;
    compared[1] = VOTERS;
    compared[2] = VOTERS
  }
  do
  BEGINS(1)
  BEGINS(2)
  FOLLOWS(0, 0)           /* Voters are alike: whichever goes first is member 0, */
#if VOTERS == 3 || defined(TWO_AT_ONCE)
  FOLLOWS(0, 2)
#endif
#ifdef LOSER              /* but for one that can lose its disk. */
  FOLLOWS(0, 1)
  FOLLOWS(0, 3)
#else
  FOLLOWS(1, 0)
  FOLLOWS(1, 1)
  FOLLOWS(1, 2)
#endif
  ACTS(0)
  ACTS(1)
  ACTS(2)
  MEETS(0, 1)
  MEETS(0, 2)
  MEETS(1, 0)
  MEETS(1, 2)
  MEETS(2, 0)
  MEETS(2, 1)
#ifdef LOSER
  ACTS(3)
  MEETS(0, 3)
  MEETS(1, 3)
  MEETS(2, 3)
  MEETS(3, 0)
  MEETS(3, 1)
  MEETS(3, 2)
  :: d_step { !is_lost; printf("member %d loses its disk\n", LOSER); is_lost = true }
#endif
#ifdef NOT_ALL_THERE
  :: d_step { list[1] == 0; printf("member 1 takes who is silent for lost\n"); \
       voters[LEFT_OF(0)] = ONE(1); adopt(1, LEFT_OF(0)) }
#endif
#ifdef FORGET_LIST
  :: d_step { list[1] == 1; printf("member 1 starts with list 0 again\n"); list[1] = 0 }
#endif
  :: else -> break
  od
}
